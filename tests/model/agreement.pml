/* The agreement on configurations while the voters change: node/agreement/agreement.py, and the strict quorum
 * of succession.py. Property: every committed configuration descends from all earlier committed ones.
 *
 * An acceptor is a disk. Disk 3 replaces disk 0: it belongs to a new node, or to node 0 after a restart
 * without its data. Any step may be delayed for ever, which covers stalls, cuts, lost messages and crashes.
 * Votes are saved before the response, so a restart with the disk only ends that node's proposal.
 * Sets are bit masks.
 */

#define DISKS 4
#ifndef TERMS
#define TERMS 3
#endif

#define BIT(n)      (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)
#define SIZE(set)   (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3))

#define OLD 0  /* The voters 0, 1 and 2. */
#define NEW 1  /* The voters 1, 2 and 3. */
#define VOTERS(name) (7 << (name))

#if defined(NO_MAJORITY)
#define IS_QUORUM(set, name) (((set) & VOTERS(name)) != 0)
#elif defined(NO_DISK_IDENTITY)
#define IS_QUORUM(set, name) (SIZE(((set) | HAS(set, 3)) & VOTERS(name)) >= 2)
#else
#define IS_QUORUM(set, name) (SIZE((set) & VOTERS(name)) >= 2)
#endif

typedef Vote { byte promised; byte accepted }
typedef Configuration {
    byte voters;      /* Placement.voters[-1]: OLD or NEW. */
    byte joint = 1;   /* Placement.voters, as a set of OLD and NEW. */
    byte lineage = 1  /* The terms that it descends from, and its own. Only the property reads it. */
}

Vote vote[DISKS];
Configuration proposal[TERMS + 1];
byte committed = 1;  /* A set of terms. Term 0 founded the cluster. */
hidden byte other;

/* _Succession._latest_placements and _quorum */
#ifdef NO_JOINT_VOTERS
#define REQUIRED BIT(proposal[latest].voters)
#else
#define REQUIRED (is_committed -> BIT(proposal[latest].voters) : proposal[latest].joint)
#endif
#define SATISFIES(name) (!HAS(REQUIRED, name) || IS_QUORUM(participants, name))

#ifdef NO_PROMISE
#define MAY_ACCEPT(n) (vote[n].accepted < ballot)
#else
#define MAY_ACCEPT(n) (vote[n].promised == ballot)
#endif

/* Agreement.handle. Each disk may or may not be a participant. */
inline prepare(n) {
    if
    :: ballot > vote[n].promised ->
        vote[n].promised = ballot;
        participants = participants | BIT(n);
        latest = (vote[n].accepted > latest -> vote[n].accepted : latest)
    :: skip
    fi
}

/* If the latest accepted term is committed, the proposer may or may not have heard of it. */
inline propose(is_committed) {
    (!is_committed || HAS(committed, latest)) && SATISFIES(OLD) && SATISFIES(NEW);
    if :: proposal[ballot].voters = OLD :: proposal[ballot].voters = NEW fi;
    proposal[ballot].joint = REQUIRED | BIT(proposal[ballot].voters);
    proposal[ballot].lineage = proposal[latest].lineage | BIT(ballot);
    latest = 0
}

inline store(n) {
    atomic {
        HAS(participants, n) && MAY_ACCEPT(n);
        vote[n].accepted = ballot;
        participants = participants & ~BIT(n)
    }
}

inline commit() {
    d_step {
        participants == 0;
        committed = committed | BIT(ballot);
        for (other : 1 .. TERMS) {
            assert(!HAS(committed, other) || (committed & (BIT(other) - 1) & ~proposal[other].lineage) == 0)
        }
        skip
    }
}

/* Proposer._propose. The first phase is one step: a promise that comes early or is never used only keeps its
 * disk from accepting, and a delay does that too. */
active [TERMS] proctype proposer() {
    byte ballot = _pid + 1, participants, latest;
    atomic {
        prepare(0); prepare(1); prepare(2); prepare(3);
        if
        :: propose(true)
        :: propose(false)
        :: else -> participants = 0; latest = 0; false  /* No quorum. */
        fi
    }
    do
    :: store(0) :: store(1) :: store(2) :: store(3)
    :: commit()
    od
}
