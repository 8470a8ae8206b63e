"""Connects commands to a cluster: the shared TLS flags, and requests to all nodes."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from functools import partial, wraps
from typing import Annotated, Any, NoReturn, TypeVar

import typer

from cacheservice.certificates import Certificates, Tls
from cacheservice.cli.output import fail, split_targets
from cacheservice.client import Client
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.placement import is_in_ring
from cacheservice.errors import Unimplemented
from cacheservice.rpc.channel import CallFailed, ConnectFailed
from cacheservice.setting_names import flag_of, variable_of
from cacheservice.v1 import admin_pb2
from cacheservice.v1.cluster_pb2 import MEMBER_STATE_DEAD, Member, Topology
from cacheservice.wire import from_call

_HELP = {
    "tls_ca": "A PEM file with who may sign the nodes' certificates. With it, TLS is used.",
    "tls_cert": "A PEM file with a certificate, for nodes that require one.",
    "tls_key": "A PEM file with its private key.",
    "tls_server_name": "A name that the nodes' certificates have, if not that of their addresses.",
    "tls_token": "A file with a token, for nodes that know callers by tokens.",
}
_tls: ContextVar[Tls | None] = ContextVar("tls", default=None)

TIMEOUT_SECONDS = 2.0
"""Time that each node has to tell of itself."""

Answer = TypeVar("Answer")


def connected(command: Callable[..., None]) -> Callable[..., None]:
    """Adds TLS flags to a command. `open_client` uses their values.

    The environment variables are those of a node's settings, so that commands in a node's container just
    work.
    """

    @wraps(command)
    def with_tls(**arguments: Any) -> None:
        given = {name: arguments.pop(name) or None for name in _HELP}
        _tls.set(_checked(given))
        command(**arguments)

    with_tls.__signature__ = _with_flags(command)  # type: ignore[attr-defined]
    return with_tls


def open_client(targets: Sequence[str], *, timeout: float = 5.0) -> Client:
    """Creates a client for these targets, with TLS as given by the command's flags.

    By default it waits longer for an answer than services do: a person would rather have it late than an
    error, above all when the nodes are busy.
    """
    return Client(targets, timeout=timeout, tls=chosen_tls())


def chosen_tls() -> Tls | None:
    """Returns the TLS options given by the command's flags; None without TLS."""
    return _tls.get()


def _checked(given: dict[str, str | None]) -> Tls | None:
    """Checks the TLS options. Exits with code 2 if the files cannot be used."""
    ca = given["tls_ca"]
    if ca is None:
        flags = [flag_of(name) for name, value in given.items() if value]
        if flags:
            fail(f"without --tls-ca nothing is encrypted: {' and '.join(flags)} cannot be used", code=2)
        return None
    tls = Tls(ca, given["tls_cert"], given["tls_key"], given["tls_server_name"] or "", given["tls_token"])
    try:
        Certificates(tls, "--tls-")
    except ValueError as error:
        fail(str(error), code=2)
    return tls


def _with_flags(command: Callable[..., None]) -> inspect.Signature:
    own = inspect.signature(command, eval_str=True)
    flags = [
        inspect.Parameter(
            name,
            inspect.Parameter.KEYWORD_ONLY,
            default=None,
            annotation=Annotated[
                str | None,
                typer.Option(flag_of(name), envvar=variable_of(name), help=meaning),
            ],
        )
        for name, meaning in _HELP.items()
    ]
    return own.replace(parameters=[*own.parameters.values(), *flags])


async def topology_of(target: str) -> Topology:
    """Returns the topology as the first node that answers sees it."""
    async with open_client(split_targets(target)) as client:
        return await client.nodes.topology()


class Admin:
    """The rpcs that commands ask of each node. `node` passes them on to the member `relay_to`, if given."""

    Stats: Callable[..., Awaitable[admin_pb2.StatsResponse]]
    HotKeys: Callable[..., Awaitable[admin_pb2.HotKeysResponse]]
    BigKeys: Callable[..., Awaitable[admin_pb2.BigKeysResponse]]
    Snapshot: Callable[..., Awaitable[admin_pb2.SnapshotResponse]]

    def __init__(self, node: NodeStubs, relay_to: str = "") -> None:
        async def relayed(field: str, request: Any, *, timeout: float) -> Any:
            wrapped = admin_pb2.RelayRequest(node_id=relay_to, **{field: request})
            return getattr(await node.admin.Relay(wrapped, timeout=timeout), field)

        self.Stats = partial(relayed, "stats") if relay_to else node.admin.Stats
        self.HotKeys = partial(relayed, "hot_keys") if relay_to else node.admin.HotKeys
        self.BigKeys = partial(relayed, "big_keys") if relay_to else node.admin.BigKeys
        self.Snapshot = partial(relayed, "snapshot") if relay_to else node.admin.Snapshot


async def ask_all(
    target: str, ask: Callable[[Admin], Awaitable[Answer]]
) -> tuple[dict[str, Answer], dict[str, str]]:
    """Returns the answers by node, and the reasons why others did not answer. Exits if no node answers."""
    async with open_client(split_targets(target)) as client:
        topology = await client.nodes.topology()
        found, silent = await AllNodes(client, topology).ask(topology, ask)
    if not found:
        end_without_result(silent)
    return found, silent


class AllNodes:
    """Asks members at their own addresses. Those that cannot be reached there, as behind a port-forward, are
    asked through a target of the client."""

    def __init__(self, client: Client, first: Topology) -> None:
        """`first` must be the client's first topology: later it may ask other nodes than its targets."""
        self._nodes = client.nodes
        targets = self._nodes.targets
        self._reached = {first.node_id: targets[0]} if len(targets) == 1 else {}
        """The address of the node that has answered, if that is known, by its id."""
        self._relays: dict[str, str] = {}
        """The target through which a member has answered last time, by the member's id."""

    async def ask(
        self, topology: Topology, ask: Callable[[Admin], Awaitable[Answer]]
    ) -> tuple[dict[str, Answer], dict[str, str]]:
        """Returns the answers of the topology's members by node, and why others did not answer."""
        asked = list(filter(is_in_ring, topology.members))
        answers = await asyncio.gather(*(self._ask(member, ask) for member in asked), return_exceptions=True)
        found: dict[str, Answer] = {}
        silent = {
            member.node_id: "the other nodes consider it dead"
            for member in topology.members
            if member.state == MEMBER_STATE_DEAD
        }
        for member, answer in zip(asked, answers, strict=True):
            if isinstance(answer, CallFailed):
                silent[member.node_id] = str(from_call(*answer.status))
                self._relays.pop(member.node_id, None)
            elif isinstance(answer, BaseException):
                raise answer
            else:
                found[member.node_id] = answer
        return found, silent

    def addresses(self, topology: Topology) -> list[str]:
        """Returns the members' own addresses, without those that are asked through a target."""
        others = self._reached.keys() | self._relays.keys()
        return [member.address for member in topology.members if member.node_id not in others]

    async def _ask(self, member: Member, ask: Callable[[Admin], Awaitable[Answer]]) -> Answer:
        node_id = member.node_id
        if node_id in self._relays:
            return await ask(Admin(self._nodes.at(self._relays[node_id]), node_id))
        address = self._reached.get(node_id, member.address)
        try:
            return await ask(Admin(self._nodes.at(address)))
        except ConnectFailed:
            for target in (other for other in self._nodes.targets if other != address):
                try:
                    answer = await ask(Admin(self._nodes.at(target), node_id))
                except CallFailed as failure:
                    if _was_relayed(failure):
                        raise
                else:
                    self._relays[node_id] = target
                    return answer
            raise


def _was_relayed(failure: CallFailed) -> bool:
    """Not if the target is down, or of an earlier version."""
    return not isinstance(failure, ConnectFailed) and type(from_call(*failure.status)) is not Unimplemented


def end_without_result(silent: Mapping[str, str]) -> NoReturn:
    """Says why no node gave a result, and exits with code 1."""
    fail("no node gave a result: " + "; ".join(dict.fromkeys(silent.values())))


def end_if_incomplete(silent: Mapping[str, str]) -> None:
    """If nodes gave no result, lists them on stderr and exits with code 1."""
    for node_id, why in silent.items():
        print(f"{node_id} gave no result: {why}", file=sys.stderr)
    if silent:
        raise typer.Exit(1)
