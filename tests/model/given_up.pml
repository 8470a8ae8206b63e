/* One default key whose owners are given up: node/returning/given_up.py. Properties: the primary has no replaced
 * or expired value, and an entry that nobody has written is back once its owners have returned, unless the list
 * was dropped, or folded and the primary is no witness, or their files are unusable.
 *
 * Nodes 0 and 1 own the key, and the others follow on the ring. Its holders are the first two that are up. A write
 * reaches them at once; replication.pml has the writes in flight. A deletion leaves no tombstone. Sets are bit masks.
 */

#define WRITES 3
#define NODES  5
#define BIT(n)      (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)

/* An owner is in sync; is awaited under a delay; has left; is a member again, and may offer; or is done. */
mtype = { in_sync, awaited, away, returned, done };
mtype state[2] = in_sync;

byte up = 31;          /* The nodes that may be holders. */
byte primary, replica = 1;
byte entry[NODES];     /* A version, or 0. */
byte snapshot[2] = 1;
byte changed;          /* The owners whose write-intent logs have the key. */
byte expired;          /* The owners that had stopped when the entry expired. */
byte stopped, closed;  /* The owners whose processes have ended, and those that have closed their logs. */

bool is_delayed;
byte missed;           /* The nodes that have the key among their MissedKeys. */
byte expected;         /* GivenUp.processes */
bool is_recorded;      /* Whether GivenUp.written has the key. */
byte listed;           /* The nodes that have it among their GivenUpWrites. */
bool is_folded;        /* Whether it has a wildcard for the key's namespace instead. */
byte witnesses;        /* The nodes that have been holders in each term since the list began. */
byte offer[2];         /* On its way to the primary. */

byte latest = 1, writes = 1;
bool has_crashed, may_be_lost;

#define FIRST(set) (HAS(set, 0) -> 0 : (HAS(set, 1) -> 1 : (HAS(set, 2) -> 2 : (HAS(set, 3) -> 3 : 4))))
#define HOLDERS    (BIT(primary) | BIT(replica))

#ifdef NO_SENDER
#define EXPECTS(n) expected
#else
#define EXPECTS(n) HAS(expected, n)
#endif

#ifdef NO_WITNESS
#define IS_UNLISTED (!is_recorded)
#else
#define IS_UNLISTED (!is_recorded && (!is_folded || HAS(witnesses, primary)))
#endif

/* Replicator._start and Replica.apply_replicated */
inline replicate() {
    entry[primary] = value; entry[replica] = value; value = 0;
    changed = changed | HOLDERS & 3;
    missed = missed | (is_delayed -> HOLDERS : 0);
#ifdef NO_REPLICAS_LIST
    listed = listed | (expected -> BIT(primary) : 0)
#else
    listed = listed | (expected -> HOLDERS : 0)
#endif
}

inline drop_list() { expected = 0; listed = 0; is_recorded = false; is_folded = false; may_be_lost = true }

/* A term without the nodes in `lost`. Each participant reports its list with its promise. */
inline next_term(lost) {
#ifndef NO_COMPLETENESS
    if :: (HOLDERS & ~(lost)) == 0 -> drop_list() :: else fi;
#endif
    up = up & ~(lost); listed = listed & up; missed = missed & up;
#ifndef NO_REPORTS
    is_recorded = is_recorded || listed && !is_folded;
#endif
    primary = FIRST(up); replica = FIRST(up & ~BIT(primary));
    witnesses = (expected -> witnesses & HOLDERS : HOLDERS);
    /* Departures._with_awaited */
    if
    :: is_delayed && !HAS(up, 1) ->
        is_delayed = false; state[0] = away; expected = expected | 1; witnesses = 0;
#ifndef NO_MISSED_KEYS
        is_recorded = is_recorded || missed && !is_folded;
#endif
        missed = 0
    :: else
    fi
}

inline stop(n) { stopped = stopped | BIT(n); entry[n] = 0 }

active proctype cluster() {
    byte value, n;
    entry[0] = 1; entry[1] = 1;
    do
    :: atomic {
        writes <= WRITES -> writes++; latest = writes;
        if :: value = writes :: value = 0 fi;
        replicate()
    }
    :: assert(entry[primary] == 0 || entry[primary] == latest)
    /* The entry expires, which no list has. Only a node that has stopped keeps it, on its disk. */
    :: atomic {
        writes <= WRITES -> writes++; latest = writes; offer[0] = 0; offer[1] = 0;
        for (n : 0 .. NODES - 1) { entry[n] = 0 }
        n = 0; changed = changed | 3 & ~stopped; expired = expired | stopped
    }
    /* The replica evicts it. Only an entry that its primary has need survive. */
    :: atomic { state[0] == in_sync && state[1] == in_sync -> entry[1] = 0; changed = changed | 2 }

    /* Owner 0 restarts gracefully, and hands over what only it has. */
    :: atomic {
        state[0] == in_sync && state[1] == in_sync -> entry[1] = entry[0];
        snapshot[0] = entry[0]; changed = changed & ~1 | 2; closed = closed | 1; stop(0);
        state[0] = awaited; is_delayed = true; next_term(1)
    }
    /* Each action below is that of either owner. */
    :: atomic {
        if :: n = 0 :: n = 1 fi;
        if
        :: state[n] == in_sync -> snapshot[n] = entry[n]; changed = changed & ~BIT(n)
        /* It falls silent, or its drain runs out of time. Then it may be killed before it has closed its log. */
        :: state[n] == in_sync ->
            state[n] = away; next_term(BIT(n));
#ifdef NO_UNFINISHED_DRAINS
            expected = expected | (up & 3 -> 0 : BIT(n));
#else
            expected = expected | BIT(n);
#endif
            if
            :: skip
            :: stop(n); closed = closed | BIT(n); may_be_lost = may_be_lost || HAS(changed, n)
            :: stop(n); changed = changed & ~BIT(n); may_be_lost = true
            fi
        /* It returns. Recovery.may_resume decides whether its files count. */
        :: state[n] == away ->
            if
            :: !HAS(stopped, n)
#ifdef NO_CLOSED_LOG
            :: HAS(stopped, n) && !HAS(closed, n) -> entry[n] = snapshot[n]
#else
            :: HAS(stopped, n) && !HAS(closed, n)
#endif
            :: HAS(closed, n) ->
#ifdef NO_INTENTS
                changed = changed & ~BIT(n);
#endif
                entry[n] = (HAS(changed, n) || HAS(expired, n) -> 0 : snapshot[n])
            /* With a clock that is behind, it has not seen the entry expire. */
            :: HAS(closed, n) ->
                may_be_lost = true;
#ifdef NO_CLOCK
                entry[n] = (HAS(changed, n) -> 0 : snapshot[n])
#endif
            fi;
            state[n] = returned; stopped = stopped & ~BIT(n); next_term(0);
#ifndef NO_OFFERS
            offer[n] = (HAS(expected, n) -> entry[n] : 0)
#endif
        /* Reconciliation._judge_last_copy. Writes may have overtaken the offer. */
        :: state[n] == returned ->
            if
#ifdef NO_OWN_LIST
            :: offer[n] && EXPECTS(n) && !entry[primary] && IS_UNLISTED -> value = offer[n]; replicate()
#else
            :: offer[n] && EXPECTS(n) && !entry[primary] && IS_UNLISTED && !HAS(listed, primary) ->
                value = offer[n]; replicate()
#endif
            :: else -> may_be_lost = may_be_lost || is_folded && !HAS(witnesses, primary)
            fi;
            offer[n] = 0; entry[n] = 0; state[n] = done; expected = expected & ~BIT(n);
            if :: !expected -> listed = 0; is_recorded = false; is_folded = false :: else fi
        :: skip
        fi;
        n = 0
    }

    /* The primary crashes with its lists, alone or together with the replica. */
    :: atomic {
        !has_crashed && state[0] != in_sync -> has_crashed = true;
        may_be_lost = may_be_lost || !is_delayed;
        state[1] = (primary == 1 -> done : state[1]);
        if :: value = BIT(primary) :: !is_delayed -> value = HOLDERS fi;
        next_term(value); value = 0
    }
    /* Too many other keys are written. A node's own list stays exact here, as its Witness keeps it. */
    :: atomic { expected -> is_folded = true; is_recorded = false }
    /* The time is up, an invalidation is forgotten, or an operator says so. */
    :: atomic { expected -> drop_list() }
    :: assert(state[0] != done || state[1] == away || state[1] == returned || latest > 1 || entry[primary] || may_be_lost)
    od
}
