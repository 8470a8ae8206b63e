"""Connects the membership core, which does no I/O, to the clock, the seeds and the network."""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from contextvars import copy_context
from typing import assert_never

from cacheservice.clock import Clock
from cacheservice.errors import (
    CacheServiceError,
    ClusterIdMismatch,
    DeadlineExceeded,
    NodeIdMismatch,
    PermissionDenied,
    ProtocolMismatch,
    Unauthenticated,
    Unimplemented,
    format_key,
)
from cacheservice.membership import OLDEST_PROTOCOL, PROTOCOL, Member, Membership, Phase, State, is_compatible
from cacheservice.membership.messages import (
    Enter,
    Event,
    Leave,
    MemberChanged,
    NameTaken,
    Output,
    PeerDiffers,
    PeerFailed,
    Received,
    Refuted,
    SeedsResolved,
    Send,
    SendFailed,
    Serve,
    Timer,
)
from cacheservice.peer.v1 import peer_pb2
from cacheservice.rpc.channel import CallFailed, Channel, ConnectFailed
from cacheservice.server.codecs import gossip as gossip_codec
from cacheservice.server.peers.channels import PeerChannels
from cacheservice.server.peers.pod_names import PodNames
from cacheservice.server.peers.seeds import Seeds
from cacheservice.server.process.background import supervise
from cacheservice.wire.status import from_call, lacks_tls

REMEMBERED_MS = 60_000
"""How long a refusal stays valid if the node then stops responding, since it may only be restarting.

This is longer than the pause between two attempts to reach a node.
"""
MAX_REFUSALS = 100

_NO_TLS_ADVICE = "start this node without TLS, or move to a new cluster that uses TLS"
_ACCESS_ADVICE = "put a name of each node's certificate under [nodes] in the access_file of all nodes"
_ADVICE: dict[type[CacheServiceError], str] = {
    ClusterIdMismatch: "start this node with their cluster_id, or stop all nodes before that is changed",
    PermissionDenied: _ACCESS_ADVICE,
    Unauthenticated: _ACCESS_ADVICE,
    ProtocolMismatch: "upgrade by way of a version between the two, or move to a new cluster",
}


class Refusals:
    """Remembers which peers reject this node because of its cluster id, protocol version or certificate.

    Refusals by nodes that do not serve yet are ignored: if two nodes are just starting, neither is
    authoritative.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._by_address: dict[str, tuple[int, CacheServiceError]] = {}

    def accepted(self, address: str) -> None:
        self._by_address.pop(address, None)

    def failed(self, address: str, error: CacheServiceError) -> None:
        """Records that a message to the address failed."""
        if not _advice(error):
            return
        self._by_address.pop(address, None)
        if error.metadata.get("serving") != "false":
            self._by_address[address] = (self._clock.now_ms(), error)
        if len(self._by_address) > MAX_REFUSALS:
            del self._by_address[next(iter(self._by_address))]

    def by(self, addresses: Collection[str]) -> str:
        """Describes who refuses this node, why, and what to do about it; empty if nobody does."""
        since = self._clock.now_ms() - REMEMBERED_MS
        for address, (refused_at, error) in self._by_address.items():
            if address in addresses and refused_at > since:
                return f"{address} refuses this node: {error.message}; {_advice(error)}"
        return ""


def _advice(error: CacheServiceError) -> str:
    """Returns what to do about the error; empty if it is not a refusal."""
    return _NO_TLS_ADVICE if lacks_tls(error) else _ADVICE.get(type(error), "")


_log = logging.getLogger(__name__)

_PATH = f"/{peer_pb2.DESCRIPTOR.services_by_name['PeerService'].full_name}/Gossip"
_SEND_TIMEOUT_SECONDS = 1.0
_RETRY_MS = 1_000
_MAX_SENDS = 256
_MAX_SEED_ERRORS = 100
_ANNOUNCEMENT_SECONDS = 1.0


class Gossip:
    """Runs the membership protocol, with a timer, a task for the seeds, and one for each message.

    `on_change` is called after each change of the members. `on_name_taken` gets the address of a running
    process that holds this node's node_id, so that this one must stop. If more than _MAX_SENDS messages
    are being sent, further ones are dropped, as on a congested network.
    """

    def __init__(
        self,
        core: Membership,
        cluster_id: str,
        seeds: Sequence[str],
        siblings: Sequence[str],
        channels: PeerChannels,
        clock: Clock,
        on_change: Callable[[], None],
        on_name_taken: Callable[[str], None],
    ) -> None:
        self._core = core
        self._cluster_id = cluster_id
        self._seeds = Seeds(seeds, siblings, lambda addresses: self._handle(SeedsResolved(addresses)))
        self.pod_names = PodNames(self._seeds)
        self._channels = channels
        self._clock = clock
        self._on_change = on_change
        self._on_name_taken = on_name_taken
        self._reasons: dict[str, str] = {}
        self._seed_errors: dict[str, str] = {}
        self._refusals = Refusals(clock)
        self._own_seeds: set[str] = set()
        """Seeds at which this node has reached itself, such as its address of the other IP family."""
        self._sends: set[asyncio.Task[None]] = set()
        self._loops: list[asyncio.Task[None]] = []
        self._timer: asyncio.TimerHandle | None = None
        """Set between `start` and `stop`."""
        self._timer_at = 0
        self._context = copy_context()
        self._changed = asyncio.Event()
        self._acknowledged = asyncio.Event()

    @property
    def members(self) -> tuple[Member, ...]:
        return self._core.members

    def start(self) -> None:
        self._set_timer(self._core.next_timer())
        self._loops = [asyncio.create_task(supervise("seeds", self._seeds.watch))]

    def describe_seed_errors(self) -> str:
        """Describes why the seeds did not respond, for the log."""
        problems = {**self._seeds.problems, **self._seed_errors}
        return "".join(f"; {address}: {why}" for address, why in sorted(problems.items()))

    def other_seeds(self) -> list[str]:
        """Returns the addresses of the seeds, without those of this node."""
        own = {self._core.local.address, *self._own_seeds}
        return [address for address in self._seeds.addresses if address not in own]

    async def silent_seeds(
        self, node_ids: Collection[str], *, or_closed: bool, or_running: bool = False
    ) -> list[str]:
        """Returns the seeds and sibling workers that neither respond nor refuse connections.

        With `or_closed`, returns every seed at which none of `node_ids` responds, even if its port is closed
        or its name is unresolved. With `or_running`, also returns those where another node responds.
        """
        reached = {member.address for member in self._core.members if member.node_id in node_ids}
        # A member may advertise another address than the one that its seed resolves to.
        asked = [each for each in self._seeds.addresses if each not in reached][:_MAX_SENDS]
        if self._seeds.missing(reached):
            for address, node_id in zip(
                asked, await asyncio.gather(*map(self._node_id_at, asked)), strict=True
            ):
                if node_id in node_ids or not (or_closed or node_id is None or (or_running and node_id)):
                    reached.add(address)
        return [each for each in self._seeds.missing(reached) if or_closed or each in asked]

    async def _node_id_at(self, seed: str) -> str | None:
        """Returns the id of this cluster's node at an address; empty if there is none, None if unknown."""
        try:
            async with self._channels.for_gossip(seed, keep=False, host=self._seeds.host_of(seed)) as channel:
                response = await self._call(channel, self._request(""))
        except CallFailed as failure:
            is_closed = isinstance(failure, ConnectFailed) and failure.is_refused
            return "" if is_closed or _is_unimplemented(failure) else None
        except ProtocolMismatch:
            return None
        except CacheServiceError:
            return ""
        return response.sender.node_id if response.cluster_id == self._cluster_id else ""

    def reachable_member(self, node_id: str) -> Member | None:
        """Returns the member with this id; None if there is none, or it cannot be called."""
        return next((each for each in self.members if each.node_id == node_id and each.is_reachable), None)

    def reason(self, node_id: str) -> str:
        """Returns the reason for the member's last state change; empty if unknown."""
        return self._reasons.get(node_id, "")

    async def joined(self, timeout: float, *, others: bool) -> bool:
        """Waits until another member is known, for at most `timeout` seconds after a seed's name is resolved.

        With `others`, members that are only just starting in this failure domain do not count.
        """
        joining = asyncio.create_task(self._knows_another(others=others))
        resolving = asyncio.create_task(self._seeds.resolved.wait())
        try:
            await asyncio.wait((joining, resolving), return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait((joining,), timeout=timeout)
            return joining.done()
        finally:
            joining.cancel()
            resolving.cancel()

    async def _knows_another(self, *, others: bool) -> None:
        while not (self._core.has_joined_others if others else self._core.has_joined):
            self._changed.clear()
            await self._changed.wait()

    async def until_id_is_unique(self) -> None:
        """Waits until no other process is known to have this node's id; for ever if one is running."""
        if (rival := self._core.rival) is not None:
            _log.info(
                "checking whether the process at %s, which has this node's id, is still running",
                rival.address,
            )
        while self._core.rival is not None:
            self._acknowledged.clear()
            await self._acknowledged.wait()

    async def refusal(self) -> str:
        """Describes which node refuses this one, why, and what to do about it; empty if none does.

        Waits for the responses to messages in flight. Once a node in the ring has accepted this one, refusals
        by seeds no longer count, because they may belong to another cluster.
        """
        if self._sends:
            await asyncio.wait(self._sends)
        members = [each for each in self._core.members if each.is_reachable and each != self._core.local]
        addresses = {member.address for member in members}
        if not any(member.is_in_ring for member in members):
            addresses.update(self._seeds.addresses)
        return self._refusals.by(addresses)

    def receive(self, request: peer_pb2.GossipRequest) -> peer_pb2.GossipResponse:
        """Handles a peer's messages. The response contains the immediate replies to that peer."""
        self._check_protocol(request)
        sender = gossip_codec.member_from_proto(request.sender)
        outputs = self._handle_messages(request.cluster_id, sender, request.to_node, request.messages)
        back = (sender.node_id, sender.address)
        replies: list[Send] = []
        others: list[Output] = []
        for output in outputs:
            if isinstance(output, Send) and (output.to_node, output.address) == back:
                replies.append(output)
            else:
                others.append(output)
        self._perform(others)
        return peer_pb2.GossipResponse(
            cluster_id=self._cluster_id,
            sender=gossip_codec.member_to_proto(self._core.local),
            messages=[gossip_codec.message_to_proto(reply.message) for reply in replies],
        )

    def peer_failed(self, node_id: str) -> None:
        """Reports that a data request to the node got no response."""
        self._handle(PeerFailed(node_id))

    def peer_differs(self, node_id: str) -> None:
        """Reports that the node has a different ring."""
        self._handle(PeerDiffers(node_id))

    async def enter(self) -> None:
        """Announces that this node is ready to own keys."""
        await self._announce(Enter())

    def balanced(self) -> None:
        """Announces that this node has received the entries that it owns, unless it has done so before."""
        if self._core.local.phase is Phase.WARMING:
            self._handle(Serve())

    async def leave(self, *, final: bool) -> None:
        """Announces that this node is about to stop or, if `final`, that it no longer serves its keys.

        Returns when some other nodes have confirmed it, or after a time limit.
        """
        await self._announce(Leave(final))

    async def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        tasks = [*self._loops, *self._sends]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _set_timer(self, due: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        seconds, self._timer_at = max(0, due - self._clock.now_ms()) / 1_000, due
        # Any request may move the timer, and its trace must not pass to the messages.
        self._timer = asyncio.get_running_loop().call_later(seconds, self._on_timer, context=self._context)

    def _on_timer(self) -> None:
        self._set_timer(self._clock.now_ms() + _RETRY_MS)  # In case of a bug.
        self._handle(Timer())

    def _check_protocol(self, request: peer_pb2.GossipRequest) -> None:
        """Rejects a node whose version is too old for this one, or too new."""
        theirs = request.sender.protocol
        if request.cluster_id == self._cluster_id and not is_compatible(theirs, request.oldest_protocol):
            raise ProtocolMismatch(
                f"the node's version {request.sender.version or '?'} (protocol {theirs}) and this one's "
                f"{self._core.local.version} (protocol {PROTOCOL}) are too far apart"
            )

    async def _announce(self, event: Enter | Leave) -> None:
        self._handle(event)
        try:
            async with asyncio.timeout(_ANNOUNCEMENT_SECONDS):
                while not self._core.is_announced:
                    self._acknowledged.clear()
                    await self._acknowledged.wait()
        except TimeoutError:
            _log.warning("no other node has confirmed that this one is %s", self._core.local.label)

    def _handle(self, event: Event) -> None:
        self._perform(self._core.handle(event, self._clock.now_ms()))

    def _handle_messages(
        self,
        cluster_id: str,
        sender: Member,
        to_node: str,
        messages: Iterable[peer_pb2.GossipMessage],
    ) -> list[Output]:
        now = self._clock.now_ms()
        parsed = [gossip_codec.message_from_proto(message) for message in messages]
        return [
            output
            for message in parsed
            for output in self._core.handle(Received(cluster_id, sender, to_node, message), now)
        ]

    def _perform(self, outputs: Iterable[Output]) -> None:
        changed = False
        for output in outputs:
            match output:
                case Send():
                    self._start_send(output)
                case MemberChanged(member, before, reason):
                    changed = True
                    self._reasons[member.node_id] = reason
                    _log_change(member, before, reason)
                case Refuted(label, source):
                    _log.warning("%s considered this node %s; refuting it", source, label)
                case NameTaken(address):
                    self._on_name_taken(address)
                case _:
                    assert_never(output)
        if changed:
            self._forget_reasons()
            self._on_change()
            self._changed.set()
        if self._timer is not None and (due := self._core.next_timer()) != self._timer_at:
            self._set_timer(due)
        self._acknowledged.set()

    def _forget_reasons(self) -> None:
        members = self._core.members
        if len(self._reasons) > len(members):
            known = {member.node_id for member in members}
            self._reasons = {name: why for name, why in self._reasons.items() if name in known}

    def _start_send(self, send: Send) -> None:
        if len(self._sends) >= _MAX_SENDS or send.address == self._core.local.address:
            return
        task = asyncio.create_task(self._send(send))
        self._sends.add(task)
        task.add_done_callback(self._sends.discard)

    def _request(self, to_node: str, *messages: peer_pb2.GossipMessage) -> peer_pb2.GossipRequest:
        return peer_pb2.GossipRequest(
            cluster_id=self._cluster_id,
            sender=gossip_codec.member_to_proto(self._core.local),
            to_node=to_node,
            messages=messages,
            oldest_protocol=OLDEST_PROTOCOL,
        )

    async def _send(self, send: Send) -> None:
        request = self._request(send.to_node, gossip_codec.message_to_proto(send.message))
        keep = self._is_member_address(send)
        # When a seed is contacted at its IP address, a certificate for its host name is sufficient.
        host = "" if send.to_node else self._seeds.host_of(send.address)
        try:
            async with self._channels.for_gossip(send.address, keep=keep, host=host) as channel:
                response = await self._call(channel, request)
            sender = gossip_codec.member_from_proto(response.sender)
            local = self._core.local.node_id
            if sender.address == self._core.local.address:
                self._own_seeds = {send.address, *self._own_seeds}.intersection(self._seeds.addresses)
            self._perform(self._handle_messages(response.cluster_id, sender, local, response.messages))
            self._refusals.accepted(send.address)
            self._seed_errors.pop(send.address, None)
        except CallFailed as failure:
            self._not_delivered(send, from_call(*failure.status))
        except CacheServiceError as error:
            self._not_delivered(send, error)

    async def _call(self, channel: Channel, request: peer_pb2.GossipRequest) -> peer_pb2.GossipResponse:
        """Sends a gossip request. The peer's certificate must match both the addressee and the responder."""
        began = self._clock.now_ms()
        names = (await channel.connect(_SEND_TIMEOUT_SECONDS)).connection.peer_names
        certificate = f"it has a certificate for {', '.join(names)}"
        if not self._channels.is_node(names, request.to_node or None):  # A seed's id is not known yet.
            raise NodeIdMismatch(f"{certificate}, not for node {request.to_node!r}")
        left = max(0.001, _SEND_TIMEOUT_SECONDS - (self._clock.now_ms() - began) / 1_000)
        call = channel.unary_unary(_PATH, type(request).SerializeToString, peer_pb2.GossipResponse.FromString)
        try:
            response = await call(request, timeout=left)
        except CallFailed as failure:
            if _is_unimplemented(failure) and not await _is_stranger(channel):
                raise ProtocolMismatch("it has another version of the protocol between nodes") from None
            raise
        if not self._channels.is_node(names, response.sender.node_id):
            raise PermissionDenied(
                f"{certificate}, but answers as node {format_key(response.sender.node_id)}"
            )
        return response

    def _is_member_address(self, send: Send) -> bool:
        """Whether the message goes to a known member at its address, not to a seed or an old address."""
        member = self._core.get(send.to_node)
        return member is not None and member.is_reachable and member.address == send.address

    def _not_delivered(self, send: Send, error: CacheServiceError) -> None:
        self._refusals.failed(send.address, error)
        if not send.to_node:
            self._record_seed_error(send.address, error)
        elif not isinstance(error, DeadlineExceeded):
            # The member is gone, or its address belongs to another process. A timeout would not prove that.
            self._handle(SendFailed(send.to_node))

    def _record_seed_error(self, address: str, error: CacheServiceError) -> None:
        """Records why a seed address could not be contacted, for the log."""
        self._seed_errors.pop(address, None)
        self._seed_errors[address] = error.message
        if len(self._seed_errors) > _MAX_SEED_ERRORS:
            del self._seed_errors[next(iter(self._seed_errors))]


def _is_unimplemented(failure: CallFailed) -> bool:
    return isinstance(from_call(*failure.status), Unimplemented)


async def _is_stranger(channel: Channel) -> bool:
    """Whether the server lacks an rpc that nodes of all versions have."""
    describe = channel.unary_unary("/cacheservice.v1.ClusterService/Describe", bytes, bytes)
    try:
        await describe(b"", timeout=_SEND_TIMEOUT_SECONDS)
    except CallFailed as failure:
        return _is_unimplemented(failure)
    return False


def _log_change(member: Member, before: Member | None, reason: str) -> None:
    level = logging.WARNING if member.state in (State.SUSPECT, State.DEAD) else logging.INFO
    _log.log(
        level,
        "member %s at %s: %s -> %s (%s)",
        member.node_id,
        member.address,
        before.label if before else "unknown",
        member.label,
        reason,
    )
