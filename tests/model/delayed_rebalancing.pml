/* One default key while rebalancing is delayed for an owner: node/succession/delayed_rebalancing.py and
 * node/rebalancing/missed_keys.py. Properties: no node that counts as up to date has a replaced value, and when the
 * other owner crashes, the keys that given_up.pml begins with are all that the absent node has missed.
 *
 * ABSENT and PARTNER own the key, and TEMPORARY is next on the ring. A write reaches all its holders at once;
 * replication.pml has the writes in flight. A deletion leaves no tombstone. Sets are bit masks.
 */

#define WRITES   3
#define ABSENCES 2

#define ABSENT    0
#define PARTNER   1
#define TEMPORARY 2
#define BIT(n)      (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)

/* The absent node is in sync; excluded; out of the term's records; a member again; or has got all missed keys. */
mtype = { in_sync, excluded, away, returned, caught_up };
mtype state = in_sync;

/* The RebalancingDelay. `process` is the absent node's. */
bool is_delayed, is_replicated;
byte process;

byte entry[3] = 1;     /* A version, or 0. */
byte missed, gaps;     /* The nodes that have the key among their MissedKeys, and those that had no room for it. */
bool is_hinted;        /* Whether the primary has an ordinary hint. */
bool is_delivered;     /* Whether the members have gone through their MissedKeys in this handoff. */
bool partner_runs = true, temporary_is_member = true, temporary_lags, temporary_holds;

byte running = 1;      /* The absent node's process, or the one that it resumes. */
byte snapshot[ABSENCES + 2], volumes;  /* By process: its entry, and whether a copy of that volume exists. */

byte latest = 1, writes = 1, absences;
bool has_missed;       /* Whether the key was written without the absent node. */

#define PRIMARY       (state == in_sync -> ABSENT : (partner_runs -> PARTNER : TEMPORARY))
#define IS_BACK       (state != excluded && state != away)
#define IS_CURRENT(n) (entry[n] == 0 || entry[n] == latest)
#define IS_CAUGHT_UP  (temporary_is_member && !is_hinted && is_delivered)

inline store(n) {
    entry[n] = value;
    if
#ifdef NO_TEMPORARY_LIST
    :: n == TEMPORARY
#endif
    :: is_delayed -> missed = missed | BIT(n)
    :: is_delayed && !HAS(missed, n) -> gaps = gaps | BIT(n)
    :: else
    fi
}

/* Replicator._start and Replica.apply_replicated */
inline replicate() {
    if :: IS_BACK -> store(ABSENT) :: else fi;
    if :: partner_runs -> store(PARTNER) :: else fi;
    if :: temporary_is_member && (state != in_sync || is_delayed) -> store(TEMPORARY) :: else fi;
    is_hinted = is_hinted || state == excluded || !temporary_is_member;
    value = 0
}

inline end_delay() { is_delayed = false; is_replicated = false; process = 0; missed = 0; gaps = 0 }
inline give_up() { end_delay(); state = (state == caught_up -> returned : state) }
inline begin_delay() { is_delayed = true; is_delivered = false; process = running }

#ifdef NO_GAPS
#define HAS_GAP false
#else
#define HAS_GAP (gaps != 0)
#endif

active proctype cluster() {
    byte value, copy;
    entry[TEMPORARY] = 0;
    do
    :: atomic {
        writes <= WRITES -> writes++; latest = writes;
        if :: value = writes :: value = 0 fi;
        has_missed = has_missed || !IS_BACK;
        replicate()
    }
    :: assert(IS_CURRENT(PRIMARY))

    /* The absent node falls silent, and is declared dead. */
    :: atomic { state == in_sync && partner_runs && absences < ABSENCES -> absences++; state = excluded }
    :: atomic { state == excluded -> state = away; begin_delay() }
    /* It restarts gracefully: it stays a member until the partial handoff has ended, and then writes its snapshot. */
    :: atomic {
        state == in_sync && partner_runs && absences < ABSENCES -> absences++; state = away; begin_delay();
        is_replicated = true; temporary_holds = true;
        snapshot[running] = entry[ABSENT]; volumes = volumes | BIT(running); running = 0; entry[ABSENT] = 0
    }
    /* It starts from any copy of its volume. */
    :: atomic {
        !running -> select(copy : 1 .. ABSENCES);
        if :: HAS(volumes, copy) -> running = copy; entry[ABSENT] = snapshot[copy] :: else fi;
        copy = 0
    }
    :: atomic {
        state == away && running -> state = returned; is_delivered = false;
#ifndef NO_PROCESS
        if :: running != process -> give_up() :: else fi;
#endif
        running = absences + 1
    }

    /* HintedHandoff.deliver */
    :: atomic {
        is_hinted && state != excluded && temporary_is_member -> is_hinted = false; value = entry[PRIMARY]; replicate()
    }
    :: atomic {
        !is_delivered && state != excluded -> is_delivered = true; is_hinted = is_hinted || HAS(missed, PRIMARY)
    }

    /* _Succession._with_progress */
    :: atomic {
        is_delayed && state == away && IS_CAUGHT_UP && !HAS_GAP ->
        is_replicated = true; temporary_lags = false;
        if :: temporary_holds = true :: skip fi  /* The partial handoff may go on. */
    }
    :: atomic { is_delayed && state == returned && IS_CAUGHT_UP && !HAS_GAP -> state = caught_up }
    :: atomic {
        state == caught_up && IS_CAUGHT_UP -> state = in_sync;
#ifndef NO_PURGE
        entry[TEMPORARY] = 0;
#endif
        temporary_holds = false; temporary_lags = false; has_missed = false; end_delay()
    }
    /* Its time is up, a list is incomplete, the ring changes, or an operator says so. */
    :: atomic { is_delayed -> give_up() }

    :: atomic { state == away && partner_runs && temporary_is_member -> temporary_is_member = false; temporary_lags = true }
    :: atomic { !temporary_is_member -> temporary_is_member = true }

    /* The partner crashes, with its hints and its list. */
    :: atomic {
        partner_runs && state != in_sync && state != excluded && temporary_is_member ->
        partner_runs = false; entry[PARTNER] = 0; is_hinted = false; is_delivered = false;
        missed = missed & ~BIT(PARTNER); gaps = gaps & ~BIT(PARTNER);
        state = (state == caught_up -> returned : state);
        entry[TEMPORARY] = (temporary_holds && !temporary_lags -> entry[TEMPORARY] : 0);  /* Ownership.drop_stale */
        /* has_all_missed_keys */
        if
#ifndef NO_SHARING
        :: !is_replicated
#endif
#ifndef NO_TEMPORARY_RANK
        :: temporary_lags
#endif
        :: else -> assert(!is_delayed || !has_missed || HAS(missed | gaps, TEMPORARY))
        fi;
        give_up()
    }
    /* A full handoff makes the absent node equal to the primary. */
    :: atomic {
        state == returned && !is_delayed && IS_CAUGHT_UP ->
        entry[ABSENT] = entry[PRIMARY]; entry[TEMPORARY] = 0; state = in_sync;
        temporary_holds = false; temporary_lags = false; has_missed = false; end_delay()
    }
    :: assert(state != in_sync || latest > 1 || entry[ABSENT] || !partner_runs)
    od
}
