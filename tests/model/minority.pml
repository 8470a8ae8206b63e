/* When a side of a partition serves default keys: default_quorum in succession/quorums.py, and the choice of
 * voters in succession.py.
 *
 * Nodes 0 to VOTERS-1 are split in any way, and clients reach any sides. A newcomer may start on either.
 * A term begins atomically. Sets of nodes are bit masks.
 */

#ifndef VOTERS
#define VOTERS 5
#endif
#define ALL ((1 << VOTERS) - 1)
#define NEWCOMER (1 << VOTERS)
#define HAS(set, id) ((set) >> (id) & 1)
#define SIZE(s) (HAS(s, 0) + HAS(s, 1) + HAS(s, 2) + HAS(s, 3) + HAS(s, 4) + HAS(s, 5))

mtype = { NONE, HALF, MINORITY, MAJORITY };

typedef Side {
    byte running;
    byte voters = ALL;
    byte first_size;
    bool has_clients;
    bool has_waited;  /* Clients have reached it without a majority for 15 s. */
    mtype quorum = NONE
}

Side side[2];
byte stopped;  /* The nodes whose processes are known to have ended. */
bool has_newcomer;

#define OWN    side[id]
#define OTHER  side[1 - id]
#define VOTES  SIZE(OWN.running & OWN.voters)
#define ABSENT (OWN.voters & ~OWN.running)
#define SILENT SIZE(ABSENT & ~stopped)
#define EDITS(s) (s.quorum == MINORITY || s.quorum == MAJORITY)

#if defined(NO_PATIENCE)
#define IS_NEEDED true
#elif defined(NO_MINORITY)
#define IS_NEEDED false
#else
#define IS_NEEDED OWN.has_waited
#endif

#ifdef NO_CLIENTS
#define IS_ASKED true
#else
#define IS_ASKED OWN.has_clients
#endif

proctype partition(bit id) {
    do
    :: d_step { IS_ASKED && OWN.quorum != MAJORITY -> OWN.has_waited = true }
    :: d_step { !has_newcomer -> has_newcomer = true; OWN.running = OWN.running | NEWCOMER }

    /* Proposer.review */
    :: d_step {
        if
        :: 2 * VOTES > SIZE(OWN.voters) -> OWN.quorum = MAJORITY
        :: else ->
            OWN.quorum = (IS_NEEDED || VOTES > SILENT -> MINORITY : (VOTES == SILENT -> HALF : NONE))
        fi;
        if
        :: OWN.quorum == MAJORITY -> OWN.voters = OWN.running
#ifdef NO_KEPT_VOTES
        :: OWN.quorum == MINORITY && OWN.running & ~OWN.voters -> OWN.voters = OWN.running | ABSENT & (ABSENT - 1)
#endif
        :: OWN.quorum == MINORITY || OWN.quorum == HALF -> OWN.voters = OWN.voters | OWN.running
        :: else
        fi;

        /* Whoever is alive serves. */
        assert(!OWN.has_waited || EDITS(OWN));
        /* Without a newcomer, a key forks only after clients have reached a minority for 15 s. */
        assert(!EDITS(OWN) || !EDITS(OTHER) || has_newcomer
               || OWN.has_waited && OWN.has_clients || OTHER.has_waited && OTHER.has_clients);
        /* One newcomer does not make a majority of fewer than half. */
        assert(OWN.quorum != MAJORITY || 2 * OWN.first_size >= VOTERS)
    }
    od
}

init {
    byte id;
    for (id : 0 .. VOTERS - 1) {
        if
        :: side[0].running = side[0].running | 1 << id
        :: side[1].running = side[1].running | 1 << id
        :: stopped = stopped | 1 << id
        fi
    }
    for (id : 0 .. 1) {
        OWN.first_size = SIZE(OWN.running);
        if :: OWN.has_clients = true :: skip fi
    }
    atomic { run partition(0); run partition(1) }
}
