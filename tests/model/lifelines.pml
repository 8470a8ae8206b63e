/* How one of two voters tells the other's crash from a partition: server/peers/lifelines.py, Proposer._poll,
 * and journaled_quorum in quorums.py. Property: only one node ever serves journaled keys alone.
 *
 * Any step may be delayed for ever, which covers stalls, cuts and lifelines that are reset. Between the nodes
 * is either a firewall, which may refuse any connection, or a proxy, which may end any lifeline with a FIN.
 */

mtype = { FIREWALL, PROXY, GONE_ON, FIN };

typedef Node {
    bool has_crashed;
    bool is_alone;  /* It has accepted a term without the other node. */
    bool wrote_journaled
}

Node node[2];
chan lifeline[2] = [2] of { mtype };  /* The messages of each node, which TCP keeps in order. */
mtype middlebox;

#define OWN   node[id]
#define OTHER node[1 - id]

/* Survey.stopped */
#if defined(NO_LIFELINE)
#define HAS_STOPPED is_refused
#elif defined(NO_CLOSED_PORT)
#define HAS_STOPPED has_ended
#else
#define HAS_STOPPED (is_refused && has_ended)
#endif

/* Tally.silent and Tally.has_witness */
#define HAS_STOPPED_IN_TIME (HAS_STOPPED && !has_gone_on)

proctype voter(bit id) {
    bool is_refused;              /* Agreement.unreachable */
    bool has_gone_on, has_ended;  /* The Lifeline to the other node. */
    do
    /* Links.call */
    :: is_refused = OTHER.has_crashed
    :: atomic { middlebox == FIREWALL -> is_refused = true }

    /* Lifelines._listen */
    :: atomic { !has_ended && lifeline[1 - id]?[GONE_ON] -> lifeline[1 - id]?GONE_ON; has_gone_on = true }
    :: atomic { lifeline[1 - id]?FIN -> has_ended = true }
    :: atomic { middlebox == PROXY -> has_ended = true }

    /* Agreement.handle and on_vote. For volatile keys, a half needs no evidence. */
    :: atomic { !OWN.is_alone -> OWN.is_alone = true; lifeline[id]!GONE_ON }

    /* A term in which the journaled keys have their quorum. */
    :: atomic {
        OWN.is_alone && HAS_STOPPED_IN_TIME;
        OWN.wrote_journaled = true;
        assert(!OTHER.wrote_journaled)
    }

    /* The process ends, and its kernel closes the port and the lifeline. */
    :: atomic { OWN.has_crashed = true; lifeline[id]!FIN; break }
    od
}

init {
    atomic {
        if :: middlebox = FIREWALL :: middlebox = PROXY fi;
        run voter(0);
        run voter(1)
    }
}
