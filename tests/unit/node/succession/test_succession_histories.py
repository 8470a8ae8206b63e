"""Random histories of terms, checked against a naive model of which disk has which write.

Safety: a primary that can serve a journaled or strict key has its last acknowledged write.
Liveness: once all nodes are back and lost disks are forgotten, all keys are served again.

`successor` and `Layout` are the real ones. The model stands in for `Agreement` and for replication, so that a
history takes milliseconds, and far more proposals break off than in a simulation. It has no lifelines and no
check of the seeds, so confirm a failure in a simulation: see tests/simulation/test_unfinished_terms.py.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Flag, auto
from itertools import count
from operator import attrgetter
from random import Random
from typing import Any, TypeAlias

import pytest

from cacheservice.node.agreement.agreement import PROPOSER_BITS
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.messages import Progress, Status, Vote
from cacheservice.node.cluster.ownership import Holders, Layout
from cacheservice.node.namespaces import Guarantee
from cacheservice.node.succession.quorums import QUORUMS
from cacheservice.node.succession.succession import Survey, choose_participants, successor, without_unfit
from cacheservice.ring import RingMember
from tests.effort import SOAK

KEYS = [f"k{number}" for number in range(4)]
ROUNDS = 16
RECOVERY_TERMS = 6

Key: TypeAlias = tuple[Guarantee, str]


class Faults(Flag):
    """What happens besides crashes, partitions, joins and unfinished proposals."""

    NONE = 0
    UNSAVED_VOTES = auto()
    LEAVES = auto()
    WIPED_DISKS = auto()
    UNMOUNTED_DISKS = auto()
    """A node runs with an empty folder for a while, and then gets its disk back."""
    UNSAVED_ACCEPTS = auto()
    """Like UNSAVED_VOTES, and a disk may also fail between a promise and the accept."""


@dataclass
class Disk:
    id: int
    vote: Vote = field(default_factory=Vote)
    versions: dict[Key, int] = field(default_factory=dict)


class History:
    """A cluster of up to seven nodes, which are single letters. A failure shows its `log`."""

    def __init__(self, faults: Faults, seed: int) -> None:
        self.faults, self.random, self.ids = faults, Random(seed), count(1)
        founders = self.random.choice((1, 2, 2, 2, 2, 2, 3, 3, 4, 5))
        self.names = "abcdefg"[: founders + self.random.choice((0, 0, 1, 2))]
        self.crash_rate = self.random.choice((0.1, 0.25))
        self.finish_rate = self.random.choice((0.2, 0.6, 0.9))
        self.forget_rate = self.random.choice((0, 0.5))
        self.disks = {name: Disk(next(self.ids)) for name in self.names}
        self.running: dict[str, Status] = {}
        self.wiped: set[str] = set()
        self.unmounted: dict[str, Disk] = {}
        self.forgotten: set[str] = set()
        self.committed: list[Configuration] = []
        self.acknowledged: dict[Key, int] = {}
        self.lost: set[Key] = set()
        """The keys whose last write was only on wiped disks."""
        self.log = [f"History({faults}, {seed})"]
        self.start_all()
        self.propose(list(self.names[:founders]), is_calm=True)

    def run(self) -> None:
        for _ in range(ROUNDS):
            for name in self.names:
                self.disturb(name)
            self.propose(self.some(sorted(self.running), self.random.choice((1, 0.6))), is_calm=False)
            for configuration in self.committed:
                self.serve(configuration, catches_up=self.chance(0.7))
        self.recover()

    def recover(self) -> None:
        self.log.append("the faults end")
        self.running = {name: status for name, status in self.running.items() if not status.is_leaving}
        self.start_all()
        for name in self.names:
            self.update(name, is_vote_saved=True)
        for _ in range(RECOVERY_TERMS):
            self.check(self.propose(list(self.names), is_calm=True), "no term begins")
            last = self.committed[-1]
            self.serve(last, catches_up=True)
            if last.is_stable:
                break
        self.check(last.is_stable and not any(map(last.refuses_keys, last.placements)), "no recovery")
        self.check(all(holders.primary for _, holders in holders_in(last)), "keys are still refused")

    def check(self, condition: object, problem: str) -> None:
        assert condition, "\n".join([problem, *self.log])

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def some(self, names: list[str], probability: float) -> list[str]:
        return [name for name in names if self.chance(probability)]

    # Processes and disks.

    def update(self, name: str, **fields: Any) -> None:
        self.running[name] = self.running[name]._replace(**fields)

    def start(self, name: str) -> None:
        disk, ring_member = self.disks[name], RingMember(name, "", 1, "", 4, 2)
        self.running[name] = Status(
            next(self.ids), disk.id, ring_member, guarantees=frozenset(QUORUMS), is_new=True
        )
        self.vote(name, disk.vote)

    def start_all(self) -> None:
        for name in sorted(self.disks.keys() - self.running.keys()):
            self.start(name)

    def disturb(self, name: str) -> None:
        status = self.running.get(name)
        if status is None:
            if Faults.WIPED_DISKS in self.faults and self.chance(0.15):
                self.wipe(name)
            if Faults.UNMOUNTED_DISKS in self.faults and self.chance(0.5 if name in self.unmounted else 0.15):
                self.wipe(name, swaps=True)
            if self.chance(0.5):
                self.log.append(f"{name} starts")
                self.start(name)
        elif self.chance(self.crash_rate) or has_left(name, status):
            self.log.append(f"{name} ends")
            del self.running[name]
        elif self.faults & (Faults.UNSAVED_VOTES | Faults.UNSAVED_ACCEPTS) and self.chance(0.25):
            self.log.append(f"{name} {'cannot' if status.is_vote_saved else 'can'} save votes")
            self.update(name, is_vote_saved=not status.is_vote_saved)
            self.vote(name, status.vote)
        elif Faults.LEAVES in self.faults and self.chance(0.1):
            self.log.append(f"{name} begins to leave")
            self.update(name, ring_member=None, is_leaving=True)

    def wipe(self, name: str, *, swaps: bool = False) -> None:
        """Replaces a disk, unless no other one knows the cluster."""
        others = [disk for each, disk in self.disks.items() if each != name]
        if any(disk.vote.accepted.term for disk in others):
            self.wiped.add(name)
            old, self.disks[name] = self.disks[name], Disk(next(self.ids))
            if swaps and name in self.unmounted:
                self.disks[name] = self.unmounted.pop(name)
            elif swaps:
                self.unmounted[name] = old
            self.log.append(f"{name} has disk {self.disks[name].id} instead of {old.id}")
            self.count_losses()

    def count_losses(self) -> None:
        disks = [*self.disks.values(), *self.unmounted.values()]
        for key, version in self.acknowledged.items():
            if all(disk.versions.get(key) != version for disk in disks):
                self.lost.add(key)

    # The agreement.

    def vote(self, name: str, vote: Vote) -> None:
        self.update(name, vote=vote, version=max(self.running[name].version, vote.accepted.first_version))
        if self.running[name].is_vote_saved:
            self.disks[name].vote = vote

    def status(self, name: str) -> Status:
        """A node's journal fails with its first write after an unsaved vote."""
        status = self.running[name]
        is_failing = not status.is_vote_saved and self.chance(0.7)
        return status._replace(progress=status.progress._replace(has_failing_disk=is_failing))

    def survey(self, reached: list[str], *, is_calm: bool) -> Survey:
        """The operator forgets only wiped disks, and only if absent non-voters know no later term."""
        absent = frozenset(self.names).difference(reached)
        votes = (self.running[name].vote for name in reached)
        known = max(
            (vote.accepted for vote in votes if vote.is_committed), key=attrgetter("term"), default=None
        )
        latest = known.term if known and known.has_all_quorums else 0
        placements = known.placements.values() if known else ()
        may_forget = all(
            self.running.get(name, self.disks[name]).vote.promised <= latest
            or (known and all((name, self.disks[name].id) in each.voters[-1] for each in placements))
            for name in absent
        )
        wiped = self.wiped - {
            name for name in absent if self.disks[name].vote.promised or name in self.running
        }
        return Survey(
            {name: self.status(name)._replace(unreachable=absent) for name in reached},
            dead=absent if self.chance(0.4) else frozenset(),
            forgotten=frozenset(wiped if may_forget and (is_calm or self.chance(self.forget_rate)) else ()),
            stopped=absent.difference(self.running),
            has_waited_enough=self.chance(0.3),
        )

    def propose(self, reached: list[str], *, is_calm: bool) -> bool:
        """Returns whether a term was committed. Unless `is_calm`, accepts and commits may be lost."""
        survey = self.survey(reached, is_calm=is_calm)
        participants = sorted(choose_participants(survey))
        if not participants or (self.committed and not survey.latest().term):
            return False  # joining.py keeps empty nodes from founding a second cluster.
        number = (max(status.vote.promised for status in survey.statuses.values()) >> PROPOSER_BITS) + 1
        term = number << PROPOSER_BITS | self.random.getrandbits(PROPOSER_BITS)
        participants = sorted(without_unfit(survey, frozenset(participants), term))
        proposal = successor(survey, frozenset(participants), term)
        if proposal is None:
            return False
        self.forgotten |= survey.forgotten
        self.unmounted = {name: disk for name, disk in self.unmounted.items() if name not in survey.forgotten}
        self.count_losses()
        accepting = self.some(participants, 1 if is_calm or self.chance(self.finish_rate) else 0.5)
        committing = self.some(participants, 1 if is_calm else 0.85) if accepting == participants else []
        may_fail = Faults.UNSAVED_ACCEPTS in self.faults and not is_calm
        for name in self.some(accepting, 0.2) if may_fail else ():
            if self.running[name].is_vote_saved:
                self.log.append(f"{name} saves its promise, and then no votes")
                self.vote(name, self.running[name].vote._replace(promised=term))
                self.update(name, is_vote_saved=False)
                committing = []
        for name in participants:
            promise = self.running[name].vote._replace(promised=term)
            self.vote(name, Vote(term, proposal, name in committing) if name in accepting else promise)
            self.update(
                name,
                progress=Progress(has_backlog=True),
                is_new=self.running[name].is_new and name not in committing,
            )
        groups = {"accept": accepting, "commit": committing, "dead": survey.dead, "forget": survey.forgotten}
        outcome = " ".join(f"{label}={''.join(sorted(names))}" for label, names in groups.items() if names)
        self.log.append(f"term {number} of {''.join(participants)}: {outcome}; {outline(proposal)}")
        if committing:
            self.committed.append(proposal)
        return bool(committing)

    # Replication.

    def serve(self, configuration: Configuration, *, catches_up: bool) -> None:
        """Reads and writes the keys whose holders are all still in the configuration's term."""
        serving = {
            name
            for name, status in self.running.items()
            if status.vote.promised == configuration.term and configuration.joined(name, status.process)
        }
        if not serving:
            return
        catches_up &= serving == configuration.records.keys()
        hands_off = catches_up and configuration.is_moving and not configuration.is_lagging
        for key, holders in holders_in(configuration):
            if holders.is_merging and serving == configuration.members:
                self.check(self.forgotten or key not in self.acknowledged, "a disk was given up unasked")
                if hands_off:
                    self.store(key, max(self.version(name, key) for name in serving), holders.targets)
            elif serving.issuperset(names := [holders.primary, *holders.replicas]):
                version = self.version(holders.primary, key)
                is_latest = key in self.lost or version == self.acknowledged.get(key, 0)
                self.check(is_latest, f"a {key[0].name} write is lost\n{key[1]} is read from {names[0]}")
                if self.chance(0.6) and all(self.running[name].is_vote_saved for name in names):
                    self.acknowledged[key] = next(self.ids)
                    self.lost.discard(key)
                    self.store(key, self.acknowledged[key], names)
                elif hands_off or (catches_up and configuration.is_lagging):
                    self.store(key, version, names)
        for name in serving if catches_up else ():
            self.update(name, progress=Progress(True, configuration.handoff if hands_off else 0))

    def version(self, name: str, key: Key) -> int:
        return self.disks[name].versions.get(key, 0)

    def store(self, key: Key, version: int, names: list[str]) -> None:
        for name in names:
            self.disks[name].versions[key] = version


def has_left(name: str, status: Status) -> bool:
    return status.is_leaving and status.vote.is_committed and name not in status.vote.accepted.records


def holders_in(configuration: Configuration) -> Iterator[tuple[Key, Holders]]:
    for guarantee in sorted(configuration.placements.keys() - {Guarantee.VOLATILE}):
        layout = Layout(configuration, guarantee)
        for key in KEYS:
            yield (guarantee, key), layout.holders(key)


def outline(configuration: Configuration) -> str:
    """Returns each placement's majority term and term, voters and ranks. A "?" marks lost entries."""
    return "; ".join(
        f"{guarantee.name[0]} {placed.majority_term >> PROPOSER_BITS}/{placed.term >> PROPOSER_BITS} "
        + "+".join("".join(sorted(name for name, _ in voters)) for voters in placed.voters)
        + "".join(f" {name}{rank}{'?' * (name not in placed.disks)}" for name, rank in placed.ranks.items())
        for guarantee, placed in configuration.placements.items()
    )


@pytest.mark.slow
@pytest.mark.parametrize("faults", [Faults.NONE, *Faults, ~Faults.NONE], ids=lambda faults: faults.name)
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(15), id="few"),
        pytest.param(range(15, 5_000 if SOAK else 60), id="many", marks=pytest.mark.slow),
    ],
)
def test_no_write_is_lost_and_all_keys_are_served_in_the_end(faults: Faults, seeds: range) -> None:
    for seed in seeds:
        History(faults, seed).run()
