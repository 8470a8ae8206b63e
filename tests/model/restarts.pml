/* When a snapshot counts after all nodes were down: rule 5 in succession.py, and joining.py.
 * Property: a restored entry has not been replaced, whichever disks are lost.
 *
 * All three nodes are seeds, and hold the key. Nodes that are down have closed ports; there is no partition.
 * A term begins atomically. Sets of nodes are bit masks.
 */

#define TERMS 6
#define ALL 7
#define HAS(set, id) ((set) >> (id) & 1)
#define SIZE(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2))

typedef Disk {
    byte term = 1;
    byte voters = ALL;
    byte intact = ALL  /* The voters that still have the Seat.disk which this vote names. */
}

Disk disk[3];
byte up = ALL, members = ALL, term = 1;
byte outdated;  /* The disks that have missed a write. */
hidden byte each, latest, next, next_intact;

#define LAST disk[latest]
#define HEARD (LAST.intact & up)
#define IS_MAJORITY(set) (2 * SIZE(LAST.intact & (set)) > SIZE(LAST.voters))

/* evidence_needed */
#ifdef NO_SEED_RESPONSE
#define MAY_RESTART true
#else
#define MAY_RESTART (IS_MAJORITY(up) || up == ALL)
#endif

/* _find_rivals and _is_any_rival_lost */
#ifdef NO_LOST_VOTER
#define KEEPS_ENTRIES IS_MAJORITY(up)
#else
#define KEEPS_ENTRIES (LAST.term && HEARD == LAST.voters)
#endif

/* Survey.latest */
inline find_latest() {
    latest = id;
    for (each : 0 .. 2) { latest = (HAS(up, each) && disk[each].term > LAST.term -> each : latest) }
}

/* _elected: only a majority takes the votes of absent nodes. */
inline begin_term() {
    members = up;
    term++;
    next = (IS_MAJORITY(up) -> up : up | LAST.voters);
    next_intact = up | LAST.intact & next;
    for (each : 0 .. 2) {
        if
        :: HAS(up, each) -> disk[each].term = term; disk[each].voters = next; disk[each].intact = next_intact
        :: else
        fi
    }
    outdated = ALL & ~up  /* The members catch up or drop their entries, and acknowledge a write. */
}

active [3] proctype node() {
    byte id = _pid;
    do
    :: d_step { !HAS(up, id) -> up = up | 1 << id }
    :: d_step { HAS(up, id) -> up = up & ~(1 << id); members = members & up }

    /* The disk is lost. */
    :: d_step {
        !HAS(up, id) && disk[id].term;
        for (each : 0 .. 2) { disk[each].intact = disk[each].intact & ~(1 << id) }
        disk[id].term = 0; disk[id].voters = 0; disk[id].intact = 0
    }

    /* Agreement._review */
    :: d_step {
        HAS(up, id) && term < TERMS;
        find_latest();
        if
        :: members || MAY_RESTART -> assert(members || !KEEPS_ENTRIES || !HAS(outdated, latest)); begin_term()
        :: else
        fi
    }
    od
}
