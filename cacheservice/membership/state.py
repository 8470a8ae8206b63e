"""A node's gossip state: merges member updates, tracks suspicions, and disseminates rumours."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from math import log

from cacheservice.membership.config import MembershipConfig
from cacheservice.membership.member import Member, Phase, State
from cacheservice.membership.messages import Body, MemberChanged, Message, NameTaken, Refuted, Rumour, Send
from cacheservice.membership.view import MemberTable

NOBODY: frozenset[str] = frozenset()
SELF_REPORTED = "self-reported"


class GossipState:
    """A node's view of all members, and the SWIM rules by which updates change it.

    Every `now` argument is monotonic time in milliseconds.
    """

    def __init__(self, local: Member, config: MembershipConfig, health: LocalHealth, now: int) -> None:
        self._config = config
        self._health = health
        self._suspicions: dict[str, Suspicion] = {}
        self._accused_at: int | None = None
        """Time when others last considered this node suspect, dead or left."""
        self._changes: list[MemberChanged | Refuted | NameTaken] = []
        self.view = MemberTable(local, config.max_members, config.max_departed)
        self.rumours = RumourQueue()
        self.rumours.add(Rumour(local), urgent=True)
        self.changed_at = now
        """Time of the last change to the list of members, in monotonic milliseconds."""
        self.is_superseded = False
        """Whether this process has given its node id up to another one."""
        self.rival: Member | None = None
        """A process with this node's id and a higher rank, until it is known whether it still runs."""

    @property
    def local(self) -> Member:
        return self.view.local

    @property
    def has_suspects(self) -> bool:
        return bool(self._suspicions)

    def own_suspects(self) -> list[Member]:
        """Returns the suspects that failed one of this node's own probes."""
        own = [
            node_id
            for node_id, suspicion in self._suspicions.items()
            if self.local.node_id in suspicion.accusers
        ]
        return list(filter(None, map(self.view.get, own)))

    def take_changes(self) -> list[MemberChanged | Refuted | NameTaken]:
        changes, self._changes = self._changes, []
        return changes

    def rumour_of(self, member: Member) -> Rumour:
        suspicion = self._suspicions.get(member.node_id)
        return Rumour(member, frozenset(suspicion.accusers) if suspicion is not None else NOBODY)

    def merge(
        self,
        update: Member,
        source: str,
        now: int,
        accusers: frozenset[str] = NOBODY,
        *,
        disseminate: bool = True,
    ) -> None:
        """Applies a member update if it supersedes the known state. With `disseminate`, gossips it to
        others."""
        if update.node_id == self.local.node_id:
            self._refute(update, source, now)
            return
        known = self.view.get(update.node_id)
        if known is None:
            if self.view.has_room_for(update):
                self._apply(update, None, source, now, accusers, disseminate=disseminate)
        elif update.supersedes(known):
            if _is_about_predecessor(update, known, source):
                return
            if update.state is State.DEAD and known.is_reachable:
                self._suspect_reported_dead(update, known, source, now)
            else:
                self._apply(update, known, source, now, accusers, disseminate=disseminate)
        elif update.state is State.SUSPECT and update == known:
            self._confirm(update, accusers)

    def suspect(self, member: Member, helpers: frozenset[str], now: int) -> None:
        """Suspects a member that responded to neither this node nor the `helpers`."""
        accusers = helpers | {self.local.node_id}
        self.merge(member.with_state(State.SUSPECT), self.local.node_id, now, accusers)

    def expire_suspicions(self, now: int) -> None:
        """Marks suspects that did not refute in time as DEAD, or as LEFT if they were leaving."""
        ended = [
            node_id for node_id, suspicion in self._suspicions.items() if self._deadline(suspicion) <= now
        ]
        for member in filter(None, map(self.view.get, ended)):
            gone = State.LEFT if member.phase is Phase.LEAVING else State.DEAD
            self._apply(member.with_state(gone), member, self.local.node_id, now)

    def update_local(self, now: int, phase: Phase, state: State = State.ALIVE) -> None:
        """Changes this node's phase and state, and gossips the change. Does nothing once the state is
        LEFT."""
        before = self.local
        if before.state is State.LEFT or (before.state, before.phase) == (state, phase):
            return
        after = replace(before, phase=phase, state=state, incarnation=before.incarnation + 1)
        self._set_local(after, now)
        self._changes.append(MemberChanged(after, before, SELF_REPORTED))

    def yield_id(self, address: str) -> None:
        """Gives this node's id up to the running process at `address`."""
        if not self.is_superseded:
            self.is_superseded = True
            self._changes.append(NameTaken(address))

    def take_over(self, predecessor: Member, now: int) -> None:
        """Takes over the node id from a terminated process, with a higher epoch even if its clock was
        ahead."""
        local = self.local
        epoch = max(local.epoch, predecessor.epoch + 1)
        updated = replace(local, candidate_since=0, epoch=epoch, incarnation=local.incarnation + 1)
        self._set_local(self._rejoined(updated, f"took over from the process at {predecessor.address}"), now)

    def _confirm(self, suspect: Member, accusers: frozenset[str]) -> None:
        if self._suspicions[suspect.node_id].confirm(accusers):
            self._disseminate(suspect)

    def _suspect_reported_dead(self, update: Member, known: Member, source: str, now: int) -> None:
        """Treats another node's report of a death as a suspicion, so that the member can still refute it."""
        suspect = update.with_state(State.SUSPECT)
        if suspect.supersedes(known):
            self._apply(suspect, known, source, now)
        self._suspicions[update.node_id].is_certain = True

    def _apply(
        self,
        update: Member,
        known: Member | None,
        source: str,
        now: int,
        accusers: frozenset[str] = NOBODY,
        *,
        disseminate: bool = True,
    ) -> None:
        suspicion = self._suspicions.pop(update.node_id, None)
        self.view.put(update)
        self.changed_at = now
        if update.state is State.SUSPECT:
            self._suspicions[update.node_id] = self._suspicion(accusers, now)
        if disseminate:
            self._disseminate(update)
        if known is None and not update.is_reachable:
            return
        if known is None or _differs(known, update):
            if suspicion is not None and not update.is_reachable and source == self.local.node_id:
                reason = _timeout_reason(suspicion, now)
            else:
                reason = _reason(update, known, accusers, source)
            self._changes.append(MemberChanged(update, known, reason))

    def _suspicion(self, accusers: frozenset[str], now: int) -> Suspicion:
        shortest = self._config.refutable_ms(self.view.peer_count + 1)
        helpers = max(0, self.view.peer_count - 1)
        return Suspicion(
            since=now,
            min_ms=shortest,
            max_ms=self._config.suspicion_max_multiplier * shortest,
            needed=min(self._config.indirect_probes, helpers),
            accusers=set(accusers),
        )

    def _deadline(self, suspicion: Suspicion) -> int:
        """Returns when a suspected member is declared dead, in monotonic milliseconds.

        An unhealthy node waits up to the maximum, unless another node's suspicion has already timed out. If
        no other node has confirmed the suspicion, the time counts only from when this node was last accused
        itself.
        """
        if suspicion.is_certain:
            return suspicion.since + suspicion.min_ms
        since = suspicion.since
        if self._accused_at is not None and suspicion.accusers <= {self.local.node_id}:
            since = max(since, self._accused_at)
        return since + min(self._health.scale(suspicion.timeout_ms()), suspicion.max_ms)

    def _disseminate(self, member: Member) -> None:
        self.rumours.add(self.rumour_of(member), urgent=member.state is State.LEFT)

    def _refute(self, update: Member, source: str, now: int) -> None:
        """Refutes another member's claim about this node by raising this node's incarnation."""
        local = self.local
        if self.is_superseded or not update.supersedes(local):
            return
        if update.rank != local.rank:
            self._handle_rival(update, now)
            return
        incarnation = max(update.incarnation, local.incarnation) + 1
        updated = replace(local, incarnation=incarnation)
        if not update.is_reachable:
            updated = self._rejoined(updated, f"declared {update.label} by {source}")
        if update.state is not State.ALIVE:
            self._health.record_failure()
            self._accused_at = now
            self._changes.append(Refuted(update.label, source))
        self._set_local(updated, now)

    def _handle_rival(self, other: Member, now: int) -> None:
        """Handles an update about another process that has this node's id and a higher rank."""
        has_resigned = other.state is State.LEFT or other.phase is Phase.LEAVING
        if other.address == self.local.address or (has_resigned and self.local.phase is not Phase.LEAVING):
            self.take_over(other, now)
        elif self.rival is None or other.supersedes(self.rival):
            self.rival = other

    def _rejoined(self, updated: Member, reason: str) -> Member:
        """Returns this node's record after an absence. A ring member returns to WARMING, as it missed
        writes."""
        local = self.local
        if local.is_in_ring:
            updated = replace(updated, phase=Phase.WARMING, absences=local.absences + 1)
            self._changes.append(MemberChanged(updated, local, reason))
        return updated

    def _set_local(self, local: Member, now: int) -> None:
        self.view.put(local)
        self.changed_at = now
        self.rumours.add(Rumour(local), urgent=True)
        if self.rival is not None and not self.rival.supersedes(local):
            self.rival = None


def _is_about_predecessor(update: Member, known: Member, source: str) -> bool:
    """Whether the update is about an earlier process, and is no reason to turn away from the known one.

    The known process gets the update too, and then takes the id over or exits. Until then, it keeps its keys
    unless the earlier one speaks for itself: a node that has been away spreads records of ended processes.
    """
    is_hearsay = source != update.node_id and known.phase is not Phase.JOINING
    return update.epoch < known.epoch and known.is_reachable and (update.state is State.DEAD or is_hearsay)


def _differs(known: Member, update: Member) -> bool:
    """Whether two records of a member differ in more than `incarnation` and `candidate_since`."""
    return replace(known, incarnation=update.incarnation, candidate_since=update.candidate_since) != update


def _timeout_reason(suspicion: Suspicion, now: int) -> str:
    accusers = ", ".join(sorted(suspicion.accusers)) or "others"
    seconds = (now - suspicion.since) / 1_000
    return f"unreachable from {accusers}, and did not refute that within {seconds:.1f} s"


def _reason(update: Member, known: Member | None, accusers: frozenset[str], source: str) -> str:
    via = "" if source == update.node_id or source in accusers else f", reported by {source}"
    if not update.is_reachable:
        return f"{SELF_REPORTED if update.state is State.LEFT else 'unreachable from others'}{via}"
    if update.state is State.SUSPECT:
        return f"unreachable from {', '.join(sorted(accusers)) or source}{via}"
    if known is not None and known.epoch != update.epoch:
        return f"restarted{via}"
    if known is not None and not known.is_reachable:
        return f"rejoined{via}"
    if known is not None and known.state is State.SUSPECT:
        return f"refuted the suspicion{via}"
    return f"{SELF_REPORTED}{via}"


class LocalHealth:
    """Lifeguard's local health multiplier.

    Dadgar, Phillips and Currey, "Lifeguard: Local Health Awareness for More Accurate Failure Detection",
    2017. The score ranges from 0 (healthy) to `worst`. It rises when members that should respond do not, and
    falls when they do. Timeouts are multiplied by 1 + score.
    """

    def __init__(self, worst: int) -> None:
        self._worst = worst
        self.score = 0

    def record_success(self) -> None:
        self.score = max(0, self.score - 1)

    def record_failure(self, by: int = 1) -> None:
        self.score = min(self._worst, self.score + by)

    def scale(self, ms: int) -> int:
        return ms * (1 + self.score)


@dataclass(slots=True)
class Suspicion:
    """A suspicion whose timeout shortens as other members confirm it (Lifeguard, section IV-B).

    The suspect has `max_ms` to refute it if only one node could not reach it, and `min_ms` if `needed` others
    could not reach it either.
    """

    since: int
    min_ms: int
    max_ms: int
    needed: int
    accusers: set[str] = field(default_factory=set)
    is_certain: bool = False
    """Whether another node's suspicion has already timed out."""

    def confirm(self, accusers: frozenset[str]) -> bool:
        """Adds accusers; returns whether any of them is new, and confirmations were still needed."""
        if len(self.accusers) > self.needed or accusers <= self.accusers:
            return False
        self.accusers |= accusers
        return True

    def timeout_ms(self) -> int:
        others = max(0, len(self.accusers) - 1)
        if self.is_certain or others >= self.needed:
            return self.min_ms
        part = log(others + 1) / log(self.needed + 1)
        return round(self.max_ms - (self.max_ms - self.min_ms) * part)


class RumourQueue:
    """Queue of the latest update about each member, for infection-style dissemination (SWIM, section 4.1).

    Each rumour is sent a limited number of times: urgent rumours first, then the least often sent.
    """

    def __init__(self) -> None:
        self._urgent: list[dict[str, Rumour]] = []
        self._others: list[dict[str, Rumour]] = []
        self._count = 0

    def add(self, rumour: Rumour, *, urgent: bool = False) -> None:
        """Adds a rumour, which replaces any older one about the same member."""
        node_id = rumour.member.node_id
        for bucket in self._buckets():
            if bucket.pop(node_id, None) is not None:
                self._count -= 1
                break
        self._put(self._urgent if urgent else self._others, 0, rumour)

    def take(self, count: int, transmissions: int) -> tuple[Rumour, ...]:
        """Returns up to `count` rumours for one message.

        Each rumour is returned `transmissions` times in total.
        """
        if not self._count:
            return ()
        taken: list[Rumour] = []
        for queue in (self._urgent, self._others):
            requeued: list[tuple[int, Rumour]] = []
            for times, bucket in enumerate(queue, 1):
                for node_id in list(bucket)[: count - len(taken)]:
                    rumour = bucket.pop(node_id)
                    self._count -= 1
                    taken.append(rumour)
                    if times < transmissions:
                        requeued.append((times, rumour))
                if len(taken) == count:
                    break
            for times, rumour in requeued:
                self._put(queue, times, rumour)
        return tuple(taken)

    def _put(self, queue: list[dict[str, Rumour]], times: int, rumour: Rumour) -> None:
        while len(queue) <= times:
            queue.append({})
        queue[times][rumour.member.node_id] = rumour
        self._count += 1

    def _buckets(self) -> Iterator[dict[str, Rumour]]:
        yield from self._urgent
        yield from self._others

    def __len__(self) -> int:
        return self._count


class Outbox:
    """Collects outgoing gossip messages, and piggybacks rumours on them."""

    def __init__(self, state: GossipState, config: MembershipConfig) -> None:
        self._state = state
        self._config = config
        self._sends: list[Send] = []

    def send(self, to: Member, body: Body) -> None:
        """Queues a message to a member. If the member is not considered alive, includes the rumour about it,
        so that it can refute the rumour."""
        known = self._state.view.get(to.node_id)
        if known is None or known.state is State.ALIVE:
            self.send_to(to.address, to.node_id, body)
        else:
            self.send_to(to.address, to.node_id, body, (self._state.rumour_of(known),))

    def send_to(self, address: str, node_id: str, body: Body, rumours: tuple[Rumour, ...] = ()) -> None:
        """Sends a message to an address; `node_id` is "" if the node there is not known."""
        view = self._state.view
        transmissions = self._config.transmissions(view.peer_count + 1)
        rumours += self._state.rumours.take(self._config.max_rumours, transmissions)
        self._sends.append(Send(address, node_id, Message(body, rumours, view.digest)))

    def take(self) -> list[Send]:
        sends, self._sends = self._sends, []
        return sends
