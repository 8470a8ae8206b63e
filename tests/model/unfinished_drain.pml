/* One default key whose two owners leave before their handoff has ended: rule 5 of
 * node/succession/delayed_rebalancing.py. Properties: no node that counts as up to date has a replaced value, and
 * an entry that nobody has written is back once its last owner has returned, unless the wait was ended.
 *
 * Nodes 0 and 1 own the key and drain, and HEIR is its owner in the target ring. A write reaches all its holders
 * at once; replication.pml has the writes in flight. A deletion leaves no tombstone. Sets are bit masks.
 */

#define WRITES 3
#define HEIR   2
#define BIT(n)      (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)

/* An owner hands over; is excluded; has left; is a member again; has got all missed keys; has compared its entry
 * or given it back; or is in sync again. */
mtype = { draining, excluded, away, returned, caught_up, verified, in_sync };
mtype state[2] = draining;

byte entry[3] = 1;     /* A version, or 0. */
byte snapshot[2];
byte awaited;          /* RebalancingDelay.absent_nodes */
byte missed, gaps;     /* The nodes that have the key among their MissedKeys, and those that had no room for it. */
byte batch;            /* The entry that an owner is giving back. */
bool is_placed;        /* Whether a handoff has ended. */
bool is_unverified;    /* Whether the heir's entry is from before the handoff: Ownership.unverified_below. */
bool has_restarted;    /* The heir. */

byte latest = 1, writes = 1, last_owner;
bool may_be_lost;

#define IS_UP(n)    (state[n] == draining || state[n] == in_sync)
#define IS_BACK(n)  (state[n] != away && state[n] != excluded)
#define PRIMARY     (IS_UP(0) -> 0 : (IS_UP(1) -> 1 : HEIR))
#define IS_LISTED(n) HAS(missed | gaps, n)
#define IS_WHOLE    (state[0] != excluded && state[1] != excluded)
#define IS_DONE(n)  (state[n] == away || state[n] == verified || state[n] == in_sync)
#define IS_SETTLED  (IS_DONE(0) && IS_DONE(1))

inline store(n) {
    entry[n] = value;
    if
    :: awaited & ~BIT(n) -> missed = missed | BIT(n)
    :: awaited & ~BIT(n) && !HAS(missed, n) -> gaps = gaps | BIT(n)
    :: else
    fi
}

inline replicate() {
    if :: IS_BACK(0) -> store(0) :: else fi;
    if :: IS_BACK(1) -> store(1) :: else fi;
    store(HEIR); is_unverified = false; value = 0
}

/* A new handoff has the owners that are not in sync yet begin again. */
inline repeat(n) { state[n] = (state[n] == caught_up || state[n] == verified -> returned : state[n]) }
inline give_up() { awaited = 0; missed = 0; gaps = 0; batch = 0; may_be_lost = true; repeat(0); repeat(1) }

/* Ownership.drop_stale */
inline drop_unverified() {
#ifndef NO_VERIFICATION
    entry[HEIR] = (is_unverified && PRIMARY == HEIR -> 0 : entry[HEIR])
#else
    skip
#endif
}

active proctype cluster() {
    byte value, id;
    if :: entry[HEIR] = 0 :: entry[0] = 2; entry[1] = 2; latest = 2; writes = 2; is_unverified = true; may_be_lost = true fi;
    do
    :: atomic { writes <= WRITES -> writes++; latest = writes; if :: value = writes :: value = 0 fi; replicate() }
    :: assert(entry[PRIMARY] == 0 || entry[PRIMARY] == latest)
    :: atomic { PRIMARY != HEIR && !is_placed -> entry[HEIR] = entry[PRIMARY]; is_unverified = false }

    :: atomic {
        if :: id = 0 :: id = 1 fi;
        if
        /* The owner serves while it writes its snapshot. */
        :: state[id] == draining -> snapshot[id] = entry[id]
        /* It is excluded first, if the others do not hear that it has left. */
        :: state[id] == draining && state[1 - id] == draining ->
            state[id] = excluded;
#ifndef NO_EARLY_LIST
            awaited = awaited | BIT(id)
#endif
        :: state[id] == draining && IS_WHOLE || state[id] == excluded ->
#ifdef NO_EARLY_LIST
            awaited = awaited | BIT(id);
#else
            awaited = awaited | (state[id] == draining) << id;
#endif
            state[id] = away; last_owner = id; drop_unverified();
            if
            :: snapshot[id] == entry[id]
            :: else ->
                may_be_lost = true;
#ifdef NO_INTENTS
                entry[id] = snapshot[id]
#else
                entry[id] = 0
#endif
            fi;
            snapshot[id] = 0
        /* It returns, with its files or without. */
        :: state[id] == away -> state[id] = returned; repeat(1 - id)
        :: state[id] == away -> state[id] = returned; repeat(1 - id); entry[id] = 0; awaited = awaited & ~BIT(id); may_be_lost = true
        /* MissedKeys.is_due: every member has the primary send the keys in its list. */
        :: state[id] == returned && IS_WHOLE && !gaps ->
            state[id] = caught_up;
#ifdef NO_PASSING
            if :: HAS(missed, PRIMARY) -> entry[id] = entry[PRIMARY] :: else fi
#else
            if :: missed -> entry[id] = entry[PRIMARY] :: else fi
#endif
        /* Handoff._verify */
        :: state[id] == caught_up && !batch ->
            state[id] = verified;
            if :: HAS(awaited, id) -> batch = entry[id] :: else -> entry[id] = entry[PRIMARY] fi
        fi;
        id = 0
    }
    /* Replica.accept_handoff. Writes may overtake the batch. */
    :: atomic {
        batch ->
        if :: !IS_LISTED(PRIMARY) && batch > entry[PRIMARY] -> entry[PRIMARY] = batch :: else fi;
        batch = 0
    }
    /* The handoff ends, and those that are back are no longer awaited. */
    :: atomic {
        IS_SETTLED && !batch && !gaps -> is_placed = true; value = entry[PRIMARY];
        for (id : 0 .. 1) {
            if
            :: state[id] == verified ->
                state[id] = in_sync; awaited = awaited & ~BIT(id); entry[id] = (value -> value : entry[id])
            :: else
            fi
        };
        id = 0; value = 0
    }
    /* The heir drains, and has the primary send the keys in its list first. */
    :: atomic {
        !has_restarted && is_placed && PRIMARY != HEIR && !gaps -> has_restarted = true;
#ifndef NO_PASSING_ON
        if :: HAS(missed, HEIR) -> value = entry[PRIMARY]; replicate() :: else fi;
#endif
        entry[HEIR] = 0; missed = missed & ~BIT(HEIR)
    }
    /* It crashes, with its list. */
    :: atomic {
        !has_restarted -> has_restarted = true; entry[HEIR] = 0; missed = missed & ~BIT(HEIR); gaps = gaps & ~BIT(HEIR);
#ifdef NO_STAYING
        may_be_lost = true
#else
        give_up()
#endif
    }
    /* The time is up, a list is incomplete, or an operator says so. */
    :: atomic { awaited -> give_up() }
    :: assert(state[last_owner] != in_sync || latest > 1 || entry[last_owner] || may_be_lost)
    od
}
