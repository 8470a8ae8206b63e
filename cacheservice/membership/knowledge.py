"""A node's knowledge of all members: merges news, tracks suspicions, and queues rumours."""

from __future__ import annotations

from dataclasses import replace

from cacheservice.membership.config import MembershipConfig
from cacheservice.membership.health import LocalHealth
from cacheservice.membership.member import Member, Phase, State
from cacheservice.membership.messages import MemberChanged, NameTaken, Refuted, Rumour
from cacheservice.membership.rumours import RumourQueue
from cacheservice.membership.suspicion import Suspicion
from cacheservice.membership.view import MemberTable

NOBODY: frozenset[str] = frozenset()
OWN_ACCOUNT = "by its own account"


class Knowledge:
    """The view of all members, and the rules by which news changes it.

    `now` is the caller's time in milliseconds.
    """

    def __init__(self, local: Member, config: MembershipConfig, health: LocalHealth, now: int) -> None:
        self._config = config
        self._health = health
        self._suspicions: dict[str, Suspicion] = {}
        self._accused_at: int | None = None
        """Time when others last considered this node suspect, dead or left."""
        self._changes: list[MemberChanged | Refuted | NameTaken] = []
        self.view = MemberTable(local, config.max_members, config.max_gone)
        self.rumours = RumourQueue()
        self.rumours.add(Rumour(local), urgent=True)
        self.changed_at = now
        """Time of the last change to the view."""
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
        """Returns the suspects that did not answer this node itself."""
        own = [node_id for node_id, some in self._suspicions.items() if self.local.node_id in some.accusers]
        return list(filter(None, map(self.view.get, own)))

    def take_changes(self) -> list[MemberChanged | Refuted | NameTaken]:
        changes, self._changes = self._changes, []
        return changes

    def rumour_of(self, member: Member) -> Rumour:
        suspicion = self._suspicions.get(member.node_id)
        return Rumour(member, frozenset(suspicion.accusers) if suspicion is not None else NOBODY)

    def learn(
        self,
        news: Member,
        teller: str,
        now: int,
        accusers: frozenset[str] = NOBODY,
        *,
        pass_on: bool = True,
    ) -> None:
        """Accepts `news` if it supersedes what is known, and gossips it on if `pass_on`."""
        if news.node_id == self.local.node_id:
            self._refute(news, teller, now)
            return
        known = self.view.get(news.node_id)
        if known is None:
            if self.view.can_take(news):
                self._take(news, None, teller, now, accusers, pass_on=pass_on)
        elif news.supersedes(known):
            if news.state is State.DEAD and known.is_reachable:
                self._doubt(news, known, teller, now)
            else:
                self._take(news, known, teller, now, accusers, pass_on=pass_on)
        elif news.state is State.SUSPECT and news == known:
            self._confirm(news, accusers)

    def suspect(self, member: Member, helpers: frozenset[str], now: int) -> None:
        """Suspects a member that answered neither this node nor the `helpers`."""
        accusers = helpers | {self.local.node_id}
        self.learn(member.with_state(State.SUSPECT), self.local.node_id, now, accusers)

    def judge(self, now: int) -> None:
        """Declares suspects dead that have not refuted in time, or left if they were leaving."""
        ended = [node_id for node_id, some in self._suspicions.items() if self._end(some) <= now]
        for member in filter(None, map(self.view.get, ended)):
            gone = State.LEFT if member.phase is Phase.LEAVING else State.DEAD
            self._take(member.with_state(gone), member, self.local.node_id, now)

    def speak_for_itself(self, now: int, phase: Phase, state: State = State.ALIVE) -> None:
        """Changes this node's own phase and state, and gossips them. Nothing can follow LEFT."""
        before = self.local
        if before.state is State.LEFT or (before.state, before.phase) == (state, phase):
            return
        after = replace(before, phase=phase, state=state, incarnation=before.incarnation + 1)
        self._set_local(after, now)
        self._changes.append(MemberChanged(after, before, OWN_ACCOUNT))

    def give_way(self, address: str) -> None:
        """Gives this node's id up to the running process at `address`."""
        if not self.is_superseded:
            self.is_superseded = True
            self._changes.append(NameTaken(address))

    def take_over(self, predecessor: Member, now: int) -> None:
        """Outranks a process with this node's id that is gone, and whose clock may have been ahead."""
        local = self.local
        epoch = max(local.epoch, predecessor.epoch + 1)
        later = replace(local, candidate_since=0, epoch=epoch, incarnation=local.incarnation + 1)
        self._set_local(self._back(later, f"took over from the process at {predecessor.address}"), now)

    def _confirm(self, suspect: Member, accusers: frozenset[str]) -> None:
        if self._suspicions[suspect.node_id].confirm(accusers):
            self._pass_on(suspect)

    def _doubt(self, news: Member, known: Member, teller: str, now: int) -> None:
        """Suspects a member that others declared dead, so that it has time to refute that here, too."""
        suspect = news.with_state(State.SUSPECT)
        if suspect.supersedes(known):
            self._take(suspect, known, teller, now)
        self._suspicions[news.node_id].is_certain = True

    def _take(
        self,
        news: Member,
        known: Member | None,
        teller: str,
        now: int,
        accusers: frozenset[str] = NOBODY,
        *,
        pass_on: bool = True,
    ) -> None:
        suspicion = self._suspicions.pop(news.node_id, None)
        self.view.put(news)
        self.changed_at = now
        if news.state is State.SUSPECT:
            self._suspicions[news.node_id] = self._suspicion(accusers, now)
        if pass_on:
            self._pass_on(news)
        if known is None and not news.is_reachable:
            return
        if known is None or _differs(known, news):
            if suspicion is not None and not news.is_reachable and teller == self.local.node_id:
                reason = _verdict(suspicion, now)
            else:
                reason = _reason(news, known, accusers, teller)
            self._changes.append(MemberChanged(news, known, reason))

    def _suspicion(self, accusers: frozenset[str], now: int) -> Suspicion:
        shortest = self._config.refutable_ms(self.view.peer_count + 1)
        helpers = max(0, self.view.peer_count - 1)
        return Suspicion(
            since=now,
            min_ms=shortest,
            max_ms=self._config.doubtful_multiplier * shortest,
            needed=min(self._config.indirect_probes, helpers),
            accusers=set(accusers),
        )

    def _end(self, suspicion: Suspicion) -> int:
        """Returns when the suspicion ends.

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

    def _pass_on(self, member: Member) -> None:
        self.rumours.add(self.rumour_of(member), urgent=member.state is State.LEFT)

    def _refute(self, news: Member, teller: str, now: int) -> None:
        """Refutes news about this node that did not come from it, with a higher incarnation."""
        local = self.local
        if self.is_superseded or not news.supersedes(local):
            return
        if (news.epoch, news.address) != (local.epoch, local.address):
            self._meet(news, now)
            return
        # Older versions pass members on without candidate_since.
        incarnation = max(news.incarnation, local.incarnation) + 1
        later = replace(local, incarnation=incarnation, candidate_since=news.candidate_since)
        if not news.is_reachable:
            later = self._back(later, f"taken for {news.label} by {teller}")
        if news.state is not State.ALIVE:
            self._health.worse()
            self._accused_at = now
            self._changes.append(Refuted(news.label, teller))
        self._set_local(later, now)

    def _meet(self, other: Member, now: int) -> None:
        """Handles news of another process that has this node's id and a higher rank."""
        has_resigned = other.state is State.LEFT or other.phase is Phase.LEAVING
        if other.address == self.local.address or (has_resigned and self.local.phase is not Phase.LEAVING):
            self.take_over(other, now)
        elif self.rival is None or other.supersedes(self.rival):
            self.rival = other

    def _back(self, later: Member, reason: str) -> Member:
        """Returns this node as warming if it is in the ring, because the others have gone on without it."""
        local = self.local
        if local.is_in_ring:
            later = replace(later, phase=Phase.WARMING, absences=local.absences + 1)
            self._changes.append(MemberChanged(later, local, reason))
        return later

    def _set_local(self, local: Member, now: int) -> None:
        self.view.put(local)
        self.changed_at = now
        self.rumours.add(Rumour(local), urgent=True)
        if self.rival is not None and not self.rival.supersedes(local):
            self.rival = None


def _differs(known: Member, news: Member) -> bool:
    """Whether more has changed than the counters that only order news."""
    return replace(known, incarnation=news.incarnation, candidate_since=news.candidate_since) != news


def _verdict(suspicion: Suspicion, now: int) -> str:
    silent_to = ", ".join(sorted(suspicion.accusers)) or "others"
    return f"silent to {silent_to}, and did not refute that within {(now - suspicion.since) / 1_000:.1f} s"


def _reason(news: Member, known: Member | None, accusers: frozenset[str], teller: str) -> str:
    told = "" if teller == news.node_id or teller in accusers else f", told by {teller}"
    if not news.is_reachable:
        return f"{OWN_ACCOUNT if news.state is State.LEFT else 'silent to others'}{told}"
    if news.state is State.SUSPECT:
        return f"silent to {', '.join(sorted(accusers)) or teller}{told}"
    if known is not None and known.epoch != news.epoch:
        return f"started anew{told}"
    if known is not None and not known.is_reachable:
        return f"back{told}"
    if known is not None and known.state is State.SUSPECT:
        return f"refuted the suspicion{told}"
    return f"{OWN_ACCOUNT}{told}"
