"""The main rules of replication between regions, each switched off. Some story must then fail."""

from typing import NamedTuple

from cacheservice.node.outbox_records import OutboxRecord
from cacheservice.node.regions import regions
from cacheservice.node.regions.arrival import Arrival
from cacheservice.node.regions.authority import Authority
from cacheservice.node.regions.batch import Batch
from cacheservice.node.regions.outbox.backups import Backups
from cacheservice.node.regions.outbox.outbox import UNNEEDED, Outbox
from cacheservice.node.regions.outbox.recorder import Recorder
from cacheservice.node.regions.outbox_replication import OutboxReplication
from cacheservice.node.regions.warming import Warming
from cacheservice.node.tombstones import unswept


class Mutant(NamedTuple):
    """`function` of `owner` only returns `result`. Stories of that `kind` notice."""

    owner: object
    function: str
    result: object
    kind: str


MUTANTS = {
    "removals-win": Mutant(Arrival, "_crosses_removal", False, "calm"),
    "higher-version-wins": Mutant(OutboxRecord, "outranks", True, "calm"),
    "crossing-is-noticed": Mutant(Arrival, "_had_applied", True, "calm"),
    "messages-expire": Mutant(Arrival, "_is_timely", True, "disorder"),
    "touches-yield": Mutant(Recorder, "_keeps_value", False, "races"),
    "values-travel": Mutant(Batch, "_value_of", None, "races"),
    "values-wait": Mutant(Batch, "_may_travel", True, "races"),
    "invalidations-hold": Mutant(Outbox, "hold", None, "races"),
    "queues-are-bounded": Mutant(Outbox, "_overflow", None, "overflow"),
    "overflow-is-a-gap": Mutant(Outbox, "lose", None, "overflow"),
    "gaps-refuse-values": Mutant(Outbox, "compared_at", UNNEEDED, "overflow"),
    "gaps-are-compared": Mutant(regions, "differs", False, "overflow"),
    "replicas-keep-records": Mutant(Backups, "record", None, "kill"),
    "records-are-handed-on": Mutant(OutboxReplication, "_adopt", None, "ring"),
    "lost-records-are-a-gap": Mutant(OutboxReplication, "has_lost_holders", False, "lost-holders"),
    "one-death-is-no-gap": Mutant(OutboxReplication, "has_lost_holders", True, "kill"),
    "adopted-records-are-applied": Mutant(OutboxReplication, "_is_undone", False, "deposed"),
    "halves-send-no-values": Mutant(Authority, "may_send_values", True, "halves"),
    "leases-are-outwaited": Mutant(Authority, "term_began", None, "paused"),
    "warming": Mutant(Warming, "begin", None, "warming"),
    "local-keys-are-spared": Mutant(unswept, "spares", False, "regional"),
}
