"""Whether the nodes that can reach each other may serve: one function for each guarantee.

succession.py counts the votes. tests/simulation/scenarios has a story for each rule.

A voter is identified by its node id and its data folder. A node that stops in order gives up its vote, unless
another is out already. An absent voter is *silent* unless its port is closed and its lifeline has ended.
These signs arrive in any order, so after a connection has broken, nodes keep looking for them for 250 ms
before they take themselves for one half of a partition.

A *lifeline* is an idle connection, which the kernel closes cleanly when the process ends, as a firewall does
not. For nodes that start without their seeds, see agreement/joining.py.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import IntEnum

from cacheservice.node.namespaces import Guarantee


class Quorum(IntEnum):
    NONE = 0
    HALF = 1
    """Reads and plain writes are served. As many other nodes may be doing the same."""
    MINORITY = 2
    """Everything is served, and the written keys are listed for a merge."""
    MAJORITY = 3


@dataclass(frozen=True, slots=True)
class Tally:
    """The votes of one set of voters for the next term."""

    voters: int
    """The number of voters, without those whose disks are given up."""
    votes: int
    silent: int
    """The absent voters that may be running."""
    has_waited_enough: bool = False
    """Whether clients have waited PATIENCE_MS for the silent voters, or all participants are new."""
    continues: bool = False
    """Whether the last term had no majority, and all its members take part."""
    has_unsaved_votes: bool = False
    """Whether one of several participants is a voter that cannot save its vote."""
    has_witness: bool = False
    """Whether a voter has been a member since the last quorum, and no absent one has gone on without it."""

    @property
    def is_majority(self) -> bool:
        return 2 * self.votes > self.voters or not self.voters


def default_quorum(tally: Tally) -> Quorum:
    """Returns the quorum for default keys: any side serves, but waits first if a larger one may be serving.

    Otherwise a node that is unplugged for some seconds would begin counters and locks anew.
    """
    if tally.is_majority:
        return Quorum.MAJORITY
    if tally.has_waited_enough or tally.votes > tally.silent or not tally.silent:
        return Quorum.MINORITY
    return Quorum.HALF if tally.votes == tally.silent else Quorum.NONE


def journaled_quorum(tally: Tally) -> Quorum:
    """Returns the quorum for journaled keys: a majority, or a half if the other has certainly stopped.

    Any later majority overlaps with that half, but two halves do not. So a half also needs a witness
    (`Tally.has_witness`). Otherwise a and b of four could acknowledge a write and stop, and c and d could
    restart and acknowledge another.
    """
    if tally.is_majority:
        return Quorum.MAJORITY
    if tally.has_unsaved_votes:
        return Quorum.NONE  # After a restart, that voter would continue an earlier half.
    is_surviving_half = 2 * tally.votes == tally.voters and not tally.silent and tally.has_witness
    return Quorum.MINORITY if is_surviving_half or tally.continues else Quorum.NONE


def strict_quorum(tally: Tally) -> Quorum:
    """Returns the quorum for strict keys: only a majority serves."""
    return Quorum.MAJORITY if tally.is_majority else Quorum.NONE


QUORUMS: Mapping[Guarantee, Callable[[Tally], Quorum]] = {
    Guarantee.VOLATILE: default_quorum,
    Guarantee.DURABLE: journaled_quorum,
    Guarantee.STRICT: strict_quorum,
}
