/* One key under a sequence of agreed configurations: node/cluster/{succession,ownership}.py, node/requests/primary.py,
 * node/replication/ and node/rebalancing/. Property: its operations are linearizable.
 *
 * A term begins at once on all its members. Other nodes go on in their old terms for as long as they like:
 * there are no clocks or leases. Any step may be delayed for ever, which covers stalls, cuts and crashes.
 * On the ring, the nodes follow the key in the order 0, 1, 2, 3. Sets are bit masks.
 */

#ifndef NODES
#define NODES 3
#endif
#ifndef COPIES
#define COPIES 2
#endif
#ifndef WRITES
#define WRITES 2  /* After the initial one; at most 6. Reads are not limited. */
#endif
#ifndef FAULTS
#define FAULTS 2  /* Restarts, and terms that exclude nodes or take them out of the ring. */
#endif
#ifndef JOINING
#define JOINING 0  /* The set of nodes that are not in the ring at first. */
#endif

#define RESURRECTION 1  /* A value is read although its acknowledged successor has expired. */
#define STALE_READ   2  /* Any other read lacks a write that a client had seen before. */
#define LOST_UPDATE  4  /* Clients have seen two states of which neither builds on the other. */
#define BEGUN_ANEW   8  /* The key is missing, although it has not expired. */
#define LATE_WRITE  16  /* An abandoned request is executed after its caller's next write. */
#ifndef ANOMALIES
#define ANOMALIES 31
#endif
#define FORBID(anomaly, condition) assert(!((anomaly) & ANOMALIES && (condition)))

#define BIT(n)         (1 << (n))
#define ALL            (BIT(NODES) - 1)
#define HAS(set, n)    ((set) >> (n) & 1)
#define WITHIN(a, b)   (((a) & ~(b)) == 0)
#define ADD(set, more) set = set | (more)
#define CUT(set, less) set = set & ~(less)
#define SIZE(set)      (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3))
#define NOBODY         4
#define FIRST(set)     (HAS(set, 0) -> 0 : (HAS(set, 1) -> 1 : (HAS(set, 2) -> 2 : (HAS(set, 3) -> 3 : NOBODY))))
#define OWNERS(set)    ((set) & (SIZE((set) & 3) == COPIES -> 3 : (SIZE((set) & 7) == COPIES -> 7 : 15)))
#define EACH(n)        for (n : 0 .. NODES - 1)

/* An entry is its version: the number of its write, plus FIRST_VERSION if that was in the node's present term.
 * Absence is 0, and leaves no tombstone. */
#define FIRST_VERSION    8
#define NUMBER(entry)    ((entry) % FIRST_VERSION)
#define UNEXPIRED(entry) (NUMBER(entry) == expired -> 0 : (entry))

/* A majority leaves out at most one node, so two names for terms are enough. */
#define CURRENT 1
#define EARLIER 2

/* The current Configuration, its Placement, and the key's Holders. */
byte records, members, lagging, ring, in_sync, after_hints, primary;
byte rank[NODES], rank_after_hints[NODES];
byte lost;  /* Nodes whose disk is not the one in Placement.disks. */
bool is_moving;
byte placed;  /* OWNERS(ring) */
#define EXCLUDED  ((placed | OWNERS(records)) & records & ~members)
#define TARGETS   (OWNERS(records) & members)
#define PRESENT   (placed & members & ~lost)
#define IS_PLACED (!is_moving && !lost && ring == records)

typedef Node {
    byte entry;
    byte in_term;  /* 0 after a restart. */
    bool is_primary; byte replicas; byte excluded;  /* Its Holders in that term. */
    byte pending;  /* The nodes for which it has a hint. */
    byte sent; byte sent_in; byte waiting;  /* The state in flight, its term, and the replicas that lack it. */
    bool has_client; byte result; byte seen_before  /* The operation that waits for these replicas. */
}
Node node[NODES];
byte restarted, wiped;          /* Sets of nodes. */
byte inherited;                 /* PendingHints.has_inherited */
byte unverified;                /* The nodes that must compare their entry with the primary's in a handoff. */
byte batch, batch_to;           /* The entry that the handoff has sent, and the nodes that it has yet to reach. */
bool is_sent;
#define IS_DELIVERED  (is_sent && WITHIN(batch_to, after_hints))
#define BATCH         BIT(NOBODY)  /* In `waiting`: the operation may have overtaken the batch. */
#define IS_CURRENT(n) (n != NOBODY && node[n].in_term == CURRENT)
#define IS_IDLE(n)    (!node[n].waiting)
#define CONCERNED(n)  (BIT(n) | PRESENT | TARGETS | EXCLUDED)  /* PendingHints.add */

/* The clients' view. Each write is a read-modify-write, so a state is the set of the writes that led to it. */
byte lineage[WRITES + 2], seen = BIT(1), expired, writes = 1, faults;
#define STATE(entry) lineage[(entry -> NUMBER(entry) : expired)]

hidden byte i, j, best, returned, was_placed, pending, standing[NODES];

/* _Layout._compute and Ownership.adopt */
inline adopt() {
    best = NODES; in_sync = 0;
#ifdef NO_REFUSAL
#define CANDIDATES (PRESENT -> PRESENT : TARGETS)
    EACH(i) { best = (HAS(CANDIDATES, i) && rank[i] < best -> rank[i] : best) }
    EACH(i) { ADD(in_sync, (rank[i] == best -> BIT(i) & CANDIDATES : 0)) }
#else
    EACH(i) { best = (HAS(placed, i) && rank[i] < best -> rank[i] : best) }
    EACH(i) { ADD(in_sync, (rank[i] == best -> BIT(i) & PRESENT : 0)) }
#endif
    primary = FIRST(in_sync);
    best = NODES; after_hints = 0;
    EACH(i) { best = (HAS(placed, i) && rank_after_hints[i] < best -> rank_after_hints[i] : best) }
    EACH(i) { ADD(after_hints, (rank_after_hints[i] == best -> BIT(i) & placed & records & ~lost : 0)) }
    EACH(i) {
        if
        :: HAS(members, i) ->
            node[i].in_term = CURRENT; node[i].entry = NUMBER(node[i].entry);
            node[i].is_primary = (i == primary);
            node[i].replicas = (i == primary -> (PRESENT | TARGETS | OWNERS(members)) & ~BIT(i) : 0);
            node[i].excluded = (i == primary -> EXCLUDED : 0)
        :: else ->
            node[i].in_term = (node[i].in_term -> EARLIER : 0); node[i].sent_in = (node[i].sent_in -> EARLIER : 0)
        fi
    }
}

inline check_result(state, earlier) {
    FORBID(BEGUN_ANEW, !HAS(state, 1));
    FORBID(LOST_UPDATE, !WITHIN(state, seen) && !WITHIN(seen, state));
    FORBID((expired && state && HAS(earlier & ~state, expired) -> RESURRECTION : STALE_READ),
           !WITHIN(earlier, state))
}

inline end_operation(n) { node[n].has_client = false; node[n].result = 0; node[n].seen_before = 0 }
inline end_requests(n) { node[n].sent = 0; node[n].sent_in = 0; node[n].waiting = 0 }

/* Replicator._finish. The response takes no time, since a delay would only allow more orders. */
inline finish_if_confirmed(n) {
    if
    :: !node[n].waiting && node[n].has_client ->
        check_result(node[n].result, node[n].seen_before);
        ADD(seen, node[n].result);
        end_operation(n); end_requests(n)
    :: !node[n].waiting && !node[n].has_client -> end_requests(n)
    :: else
    fi
}

/* Replicator._start and InFlight.add */
inline replicate(n) {
    node[n].sent = node[n].entry; node[n].sent_in = node[n].in_term; node[n].waiting = node[n].replicas;
#ifndef NO_LANES
    ADD(node[n].waiting, (n == primary && batch_to && batch != node[n].entry -> BATCH : 0));
#endif
    ADD(node[n].pending, node[n].excluded);
    finish_if_confirmed(n)
}

/* Replica._discard_unacknowledged and merging.merge. An absence has a new version, so it always wins. */
inline merge(n, change) {
    if
    :: change == 0 || change > node[n].entry -> node[n].entry = UNEXPIRED(change)
#ifndef NO_OVERWRITE
    :: node[n].entry < FIRST_VERSION -> node[n].entry = UNEXPIRED(change)
#endif
    :: else
    fi
}

/* Agreement.admit and Replica.apply_replicated */
#ifdef NO_FENCING
#define ADMITS(sent_in) (node[me].in_term != 0)
#else
#define ADMITS(sent_in) (node[me].in_term == sent_in)
#endif
inline receive(sender) {
    d_step {
        sender < NODES && HAS(node[sender].waiting, me) && ADMITS(node[sender].sent_in);
        merge(me, node[sender].sent);
        CUT(node[sender].waiting, BIT(me));
        finish_if_confirmed(sender)
    }
}

inline begin_operation() {
    node[me].has_client = true; node[me].result = STATE(node[me].entry); node[me].seen_before = seen
}

inline write() {
    writes++;
    lineage[writes] = STATE(node[me].entry) | BIT(writes);
    node[me].entry = FIRST_VERSION + writes;
    begin_operation();
    replicate(me)
}

proctype serve(byte me) {
    do
    /* Primary.apply: a write; a strict read, or a condition that fails. */
    :: d_step { node[me].is_primary && IS_IDLE(me) && writes <= WRITES; write() }
    :: d_step {
        node[me].is_primary && IS_IDLE(me);
        begin_operation();
#ifdef NO_CONFIRMATION
        finish_if_confirmed(me)
#else
        replicate(me)
#endif
    }
    /* A default read. It is local, and up to date only in the current term. This also stands for a primary that
     * has accepted the term, stays the primary in it, and has not heard of its beginning (Ownership.expect). */
    :: d_step { me == primary && IS_CURRENT(me); j = STATE(node[me].entry); check_result(j, seen) }
#ifdef NO_DEADLINE
    /* A request arrives that its caller gave up before all other operations. */
    :: d_step { node[me].is_primary && IS_IDLE(me) && writes <= WRITES; FORBID(LATE_WRITE, seen != BIT(1)); write() }
#endif
    :: receive(0) :: receive(1) :: receive(2) :: receive(3)
    /* Replicator._confirm_after */
    :: d_step { node[me].waiting == BATCH && IS_CURRENT(me) && !batch_to; replicate(me) }

    /* HintedHandoff.deliver */
#define MAY_ASK_PRIMARY (primary == NOBODY && !EXCLUDED || IS_CURRENT(primary))
    :: d_step {
        !WITHIN(node[me].pending, records & ~members) && IS_CURRENT(me) && IS_IDLE(me) && MAY_ASK_PRIMARY;
        node[me].pending = 0; CUT(inherited, BIT(me));
        if
#ifdef NO_ABSENCE
        :: me == primary && !node[me].entry
#endif
        :: me == primary -> replicate(me)
        :: primary == NOBODY
        :: else -> ADD(node[primary].pending, CONCERNED(primary))
        fi
    }

    /* Handoff._purge */
    :: d_step {
        is_moving && HAS(unverified & ~lagging, me) && IS_CURRENT(me) && MAY_ASK_PRIMARY;
        CUT(unverified, BIT(me));
        if
        :: primary != NOBODY && !HAS(in_sync, me) && node[me].entry != node[primary].entry -> node[me].entry = 0
        :: else
        fi
    }
    /* Handoff._send_all and Transfer._send_batches. Writes may overtake the batch. The next primary may get it
     * although it is in sync, as it does from AntiEntropy. IS_DELIVERED does not rely on that copy. */
#ifdef NO_POSTPONING
#define IS_POSTPONED false
#else
#define IS_POSTPONED EXCLUDED
#endif
#define MAY_SEND (is_moving && !is_sent && !IS_POSTPONED && me == FIRST(after_hints) && IS_CURRENT(me) && \
                  !HAS(unverified | lagging, me))
    :: d_step {
        MAY_SEND;
        assert(me == primary || ANOMALIES != 31);
        batch_to = (node[me].entry -> TARGETS & (~after_hints | BIT(FIRST(after_hints & ~BIT(me)))) : 0);
        batch = (batch_to -> node[me].entry : 0);
        is_sent = true
    }
    /* Transfer._unchanged: the entry was replaced after the handoff had read it. */
    :: d_step { MAY_SEND && node[me].entry > FIRST_VERSION; is_sent = true }
    :: d_step {
        HAS(batch_to, me) && IS_CURRENT(me);
        merge(me, batch);
        CUT(batch_to, BIT(me));
        batch = (batch_to -> batch : 0)
    }

    /* One of the written entries expires, on all nodes. */
    :: d_step {
        !expired && NUMBER(node[me].entry) > 1;
        expired = NUMBER(node[me].entry);
        EACH(i) { node[i].entry = UNEXPIRED(node[i].entry) }
        skip
    }
    /* A restart, with or without the disk. Requests in flight may still arrive. */
    :: atomic {
        faults < FAULTS && node[me].in_term;
        faults++;
        node[me].in_term = 0; node[me].is_primary = false; node[me].replicas = 0; node[me].excluded = 0;
        end_operation(me);
        node[me].pending = 0; CUT(inherited, BIT(me)); ADD(restarted, BIT(me));
        if :: node[me].entry = 0; ADD(wiped, BIT(me)) :: skip fi
    }
    od
}

inline rank_by_standing() {
    EACH(i) {
        rank[i] = 0;
#ifndef NO_RANKS
        EACH(j) { rank[i] = rank[i] + (HAS(ring, i) && HAS(ring, j) && standing[j] < standing[i]) }
#endif
    }
}

/* _Succession._ranked */
inline split_ranks() {
    EACH(i) {
        standing[i] = 7 * rank[i] + (HAS(members & ~lost, i) -> (HAS(restarted, i) -> 2 + i : HAS(returned, i)) : 6)
    }
    rank_by_standing()
}

/* Node.term_began */
inline begin_term() {
    is_sent = IS_DELIVERED; batch = 0; batch_to = 0;
    adopt();
    EACH(i) {
        if
        :: HAS(members & restarted, i) -> end_requests(i)
        :: HAS(members & ~restarted, i) && node[i].waiting ->
            if
            :: i == primary && !HAS(returned, i) -> replicate(i)
            :: else -> end_operation(i); end_requests(i); ADD(node[i].pending, CONCERNED(i))
            fi
        :: else
        fi;
        if
        :: primary != NOBODY && !(lagging & (placed | OWNERS(records))) && HAS(members & ~PRESENT & ~TARGETS, i) -> node[i].entry = 0
        :: else
        fi
    }
    CUT(restarted, members); CUT(wiped, members)
}

/* _Succession.configuration, when the nodes change. */
#define IS_FAULT (!WITHIN(members & ~restarted, next_members) || !WITHIN(records & ~restarted, next_records))
inline change_nodes() {
    faults = faults + IS_FAULT;
    was_placed = IS_PLACED;
    returned = next_members & (~members | restarted);
    members = next_members;
    ADD(lost, wiped & members & placed);
    split_ranks();
    lagging = (lagging | returned & records | ~members) & next_records;
    if
    :: next_records != records || restarted & members ->
        if
        :: !WITHIN(records, next_records) || restarted & members || next_records & ~records & ring ->
            EACH(i) { rank_after_hints[i] = rank[i] }  /* Hints may be lost. */
            ADD(unverified, lagging); CUT(lagging, members)
        :: else
        fi;
        ADD(unverified, returned | lagging);
#ifndef NO_REVERIFICATION
        /* A fallback verifies too; see Replica.term_began. */
        EACH(i) { ADD(unverified, (!was_placed || node[i].entry && !HAS(placed, i) -> BIT(i) & next_records : 0)) }
#endif
        records = next_records; is_moving = true; is_sent = false
    :: else
    fi;
    begin_term()
}

/* Progress.hint_recipients of these nodes together. */
inline collect_hints(senders) {
    pending = 0;
    EACH(i) { ADD(pending, (HAS(senders, i) -> node[i].pending | (node[i].waiting -> CONCERNED(i) : 0) : 0)) }
}

/* lagging.recovered and lagging.with_ranks_restored. The node's own work may take any time. */
#define RANK(n) (HAS(ring, n) -> rank[n] : NODES)
inline recover(n) {
    d_step {
        HAS(lagging & members, n) && !(restarted & members);
        collect_hints(members);
#ifndef NO_ABSENT_SENDERS
        EACH(i) { ADD(pending, (HAS(records & ~members, i) && RANK(i) < RANK(n % NODES) -> BIT(n) : 0)) }
#endif
        if
        :: !HAS(pending, n) ->
            CUT(lagging, BIT(n));
            EACH(i) { standing[i] = 5 * rank_after_hints[i] + (HAS(records & ~lagging, i) -> 0 : 1 + rank[i]) }
            rank_by_standing();
            returned = 0; begin_term()
        :: else
        fi;
        skip
    }
}

/* lagging.has_handed_off, _Succession._after_handoff and lagging.would_lose_writes */
#define IS_HANDED_OFF (is_moving && !(unverified & members) && (IS_DELIVERED || primary == NOBODY && !lagging))
inline end_handoff() {
    collect_hints(lagging);
    j = pending;
    collect_hints(members);
    ADD(j, pending & ~lagging);
    collect_hints(inherited);
    ADD(j, pending);
#ifndef NO_EARLIER_OWNERS
    collect_hints(placed & members);
    ADD(j, (WITHIN(TARGETS, lagging) -> pending & TARGETS : 0));
#endif
    if
    :: j  /* Not yet. */
    :: else ->
        is_moving = false; is_sent = false;
        if
        :: primary != NOBODY ->
            ring = records; placed = OWNERS(ring); lost = 0;
            EACH(i) { rank_after_hints[i] = 0; standing[i] = HAS(lagging, i); ADD(inherited, (node[i].pending != 0) << i) }
            rank_by_standing()
        :: else  /* Placement.awaited */
        fi;
        returned = 0; begin_term()
    fi;
    skip
}

init {
    byte n, next_members, next_records;
    atomic {
        d_step {
            records = ALL & ~JOINING; members = records; ring = records; placed = OWNERS(ring); lineage[1] = BIT(1);
            adopt();
            EACH(i) { node[i].entry = HAS(placed, i) }
            skip
        }
        EACH(n) { run serve(n) }
    }
    do
    :: atomic {
        /* Any majority may be the members. It keeps hints for the other nodes, or takes them for dead. */
        if
        :: next_members = ALL
        :: faults < FAULTS || members != ALL || restarted ->
            if
            :: next_members = ALL - BIT(0) :: next_members = ALL - BIT(1) :: next_members = ALL - BIT(2)
            :: NODES > 3 -> next_members = ALL - BIT(3)
            fi
        fi;
        if :: next_records = records | next_members :: !WITHIN(records, next_members) -> next_records = next_members fi;
        d_step {
            if
            :: faults + IS_FAULT <= FAULTS &&
               (next_members != members || next_records != records || restarted & members) -> change_nodes()
            :: else
            fi;
            next_members = 0; next_records = 0
        }
    }
    :: recover(0) :: recover(1) :: recover(2) :: recover(3)
    :: d_step { members == records && !restarted && IS_HANDED_OFF; end_handoff() }
    od
}
