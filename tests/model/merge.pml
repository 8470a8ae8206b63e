/* The merge of one default key after both sides of a partition have served: replication/reconciliation.py.
 *
 * The winner is a majority, whose WrittenKeys may take any key for written, or a minority, which may have no copy of it.
 * Each step has a time of its own, which also serves as its version.
 */

#define STEPS 5
#define NO_SOURCE 255  /* An edit that began with a missing key. */

typedef Entry {
    byte version;  /* 0 if the key is missing. */
    byte created;
    byte source_version;
    byte root      /* Only for the checks: the time at which its contents began. */
}

typedef Side {
    Entry entry;
    bool is_listed;    /* ForkedWrites */
    byte base;
    byte replaced_at;
    bool has_evicted
}

Side side[2];
#define WINNER side[0]
#define LOSER  side[1]
#define OURS   WINNER.entry

byte time = 1;
bool is_majority, has_gap, is_flushing, is_filter_exact, was_missing;
Entry offer, before;

inline put(to, at, made, from, began) { to.version = at; to.created = made; to.source_version = from; to.root = began }
inline clear(to) { put(to, 0, 0, 0, 0) }
inline take() { put(OURS, offer.version, offer.created, 0, offer.root) }

inline list(own) {
    time++;
    own.base = (own.is_listed -> own.base : own.entry.version);
    own.is_listed = true
}

/* Reconciliation._may_add */
#ifdef NO_WINNERS_LIST
#define IS_UNTOUCHED true
#else
#define IS_UNTOUCHED (!is_majority && !WINNER.is_listed)
#endif

#ifdef NO_WRITTEN_KEYS
#define IS_UNWRITTEN false
#else
#define IS_UNWRITTEN (is_filter_exact && !WINNER.is_listed && (LOSER.replaced_at || !LOSER.base))
#endif

#ifdef NO_ORIGINS
#define OURS_IS_EDIT false
#else
#define OURS_IS_EDIT OURS.source_version
#endif

/* Reconciliation._offer_of and _verdict */
inline merge_listed() {
    put(offer, LOSER.entry.version, LOSER.replaced_at, 0, LOSER.entry.root);
#ifdef NO_EDIT_FLAG
    offer.created = time;
#else
    offer.source_version = (LOSER.replaced_at -> 0 : (LOSER.base -> LOSER.base : NO_SOURCE));
#endif
    if
    :: !OURS.version -> if :: IS_UNTOUCHED || IS_UNWRITTEN -> take() :: else fi
#ifndef NO_SAME_BASE
    :: OURS.version && offer.source_version == OURS.version -> take()
#endif
    :: OURS.version && !offer.source_version ->
        if
        :: offer.created > OURS.created -> take()
        :: offer.created <= OURS.created && OURS_IS_EDIT -> clear(OURS)
        :: else
        fi
    :: else
    fi
}

/* The winner's own edits of a key that it had no copy of do not count against that copy. */
inline merge_copy() {
    put(offer, LOSER.entry.version, LOSER.entry.created, 0, LOSER.entry.root);
    if
    :: offer.version && !OURS.version && IS_UNTOUCHED -> take()
    :: offer.version && !is_majority && WINNER.is_listed && !WINNER.base && !WINNER.replaced_at -> take()
    :: else
    fi
}

init {
    bit id;
    put(LOSER.entry, 1, 1, 0, 1);
    if :: is_majority = true :: is_majority = true; is_filter_exact = true :: skip fi;
    if :: put(OURS, 1, 1, 0, 1) :: !is_majority :: put(OURS, 1, 1, 0, 1); clear(LOSER.entry) :: clear(LOSER.entry) fi;
    was_missing = !OURS.version && !LOSER.entry.version;

    do
    :: time <= STEPS ->
        if :: id = 0 :: id = 1 fi;
        if
        /* A plain write, and a deletion. */
        :: list(side[id]); side[id].replaced_at = time; put(side[id].entry, time, time, 0, time)
        :: list(side[id]); side[id].replaced_at = time; clear(side[id].entry)
        /* An edit, such as an increment. */
        :: list(side[id]);
           if
           :: side[id].entry.version ->
               side[id].entry.source_version = (side[id].entry.source_version -> side[id].entry.source_version : side[id].entry.version);
               side[id].entry.version = time; side[id].entry.created = time
           :: else -> put(side[id].entry, time, time, 0, time)
           fi
        /* An eviction or expiry. */
        :: time++; side[id].has_evicted = true; clear(side[id].entry)
        fi
    :: has_gap = true
    :: break
    od;

    put(before, OURS.version, OURS.created, OURS.source_version, OURS.root);
    if :: LOSER.is_listed && !has_gap -> merge_listed() :: else fi;
#ifndef NO_COPIES
    merge_copy();
#endif
#ifndef NO_FLUSH
    is_flushing = has_gap;
#endif

    /* Promise 1: nothing is left of a value that a plain write or a deletion has replaced on either side. */
    assert(is_flushing || !OURS.version || OURS.root >= WINNER.replaced_at && OURS.root >= LOSER.replaced_at);
    /* Rule C: edits leave the majority's work alone, and count where it has no other version. */
    assert(!is_majority || !WINNER.is_listed || LOSER.replaced_at || OURS.version == before.version);
    assert(has_gap || !LOSER.is_listed || WINNER.is_listed || before.version != 1 || LOSER.base != 1
           || OURS.version == LOSER.entry.version);
    /* Rule B: an entry that neither side has written is kept. */
    assert(WINNER.is_listed || LOSER.is_listed || WINNER.has_evicted || LOSER.has_evicted || was_missing || OURS.version);
    /* So is one that only the loser has begun. */
    assert(has_gap || !is_filter_exact || !was_missing || WINNER.is_listed || OURS.version == LOSER.entry.version)
}
