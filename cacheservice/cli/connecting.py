"""Connects commands to a cluster: the shared TLS flags, and requests to all nodes."""

import asyncio
import inspect
import os
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial, wraps
from typing import Annotated, Any, NoReturn, TypeVar

import typer

from cacheservice.cli.terminal.output import fail, split_targets
from cacheservice.client import Client
from cacheservice.client.client import ClientHost
from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.cluster.placement import is_in_ring
from cacheservice.client.values.values import STORED
from cacheservice.rpc.channel import CallFailed, ConnectFailed
from cacheservice.util.certificates import Certificates, Tls
from cacheservice.util.setting_names import flag_of, variable_of
from cacheservice.v1 import admin_pb2
from cacheservice.v1.cluster_pb2 import MEMBER_STATE_DEAD, Member, Topology
from cacheservice.wire.status import from_call

_HELP = {
    "tls_ca": "A PEM file with the CA certificates that verify the nodes. Enables TLS.",
    "tls_cert": "A PEM file with a client certificate, for nodes that require one.",
    "tls_key": "A PEM file with the client certificate's private key.",
    "tls_server_name": "The name to verify in the nodes' certificates, instead of their host names.",
    "tls_token": "A file with a token, for nodes that authenticate callers by token.",
}
_tls: ContextVar[Tls | None] = ContextVar("tls", default=None)

SERVICE_VARIABLE = "OTEL_SERVICE_NAME"
TIMEOUT_SECONDS = 2.0
"""Timeout of a statistics request to one node."""

Response = TypeVar("Response")


def with_tls_flags(command: Callable[..., None]) -> Callable[..., None]:
    """Adds TLS flags to a command. `open_client` uses their values.

    The environment variables are those of a node's settings, so that commands in a node's container just
    work.
    """

    @wraps(command)
    def with_tls(**arguments: Any) -> None:
        given = {name: arguments.pop(name) or None for name in _HELP}
        _tls.set(_validate_tls(given))
        command(**arguments)

    with_tls.__signature__ = _with_flags(command)  # type: ignore[attr-defined]
    return with_tls


@contextmanager
def as_service(name: str) -> Iterator[None]:
    """Sets the name by which nodes know this process's new clients, and those of its children."""
    before, os.environ[SERVICE_VARIABLE] = os.environ.get(SERVICE_VARIABLE), name
    try:
        yield
    finally:
        if before is None:
            del os.environ[SERVICE_VARIABLE]
        else:
            os.environ[SERVICE_VARIABLE] = before


def open_client(targets: Sequence[str], *, timeout: float = 5.0) -> Client:
    """Creates a client for the targets, with the command's TLS flags. Its values are the stored bytes.

    The default timeout, in seconds, is longer than an application's, so that commands work on busy nodes.
    """
    # An SDK can only come from a wrapper such as opentelemetry-instrument, or from a module of the user.
    telemetry = "opentelemetry" in sys.modules
    return ClientHost(Client(targets, timeout=timeout, telemetry=telemetry, tls=current_tls())).view(STORED)


def current_tls() -> Tls | None:
    """Returns the TLS options given by the command's flags; None without TLS."""
    return _tls.get()


def _validate_tls(given: dict[str, str | None]) -> Tls | None:
    """Checks the TLS options. Exits with code 2 if the files cannot be used."""
    ca = given["tls_ca"]
    if ca is None:
        flags = [flag_of(name) for name, value in given.items() if value]
        if flags:
            fail(f"TLS is off without --tls-ca: {' and '.join(flags)} cannot be used", code=2)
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


async def fetch_topology(target: str) -> Topology:
    """Returns the cluster topology from the first of the comma-separated targets that responds."""
    async with open_client(split_targets(target)) as client:
        return await client.nodes.topology()


class Admin:
    """AdminService methods of one node. With `relay_to`, `node` relays each call to the member of that id."""

    Status: Callable[..., Awaitable[admin_pb2.StatusResponse]]
    Stats: Callable[..., Awaitable[admin_pb2.StatsResponse]]
    HotKeys: Callable[..., Awaitable[admin_pb2.HotKeysResponse]]
    BigKeys: Callable[..., Awaitable[admin_pb2.BigKeysResponse]]
    Snapshot: Callable[..., Awaitable[admin_pb2.SnapshotResponse]]

    def __init__(self, node: NodeStubs, relay_to: str = "") -> None:
        async def relayed(field: str, request: Any, *, timeout: float) -> Any:
            wrapped = admin_pb2.RelayRequest(node_id=relay_to, **{field: request})
            return getattr(await node.admin.Relay(wrapped, timeout=timeout), field)

        self.Status = partial(relayed, "status") if relay_to else node.admin.Status
        self.Stats = partial(relayed, "stats") if relay_to else node.admin.Stats
        self.HotKeys = partial(relayed, "hot_keys") if relay_to else node.admin.HotKeys
        self.BigKeys = partial(relayed, "big_keys") if relay_to else node.admin.BigKeys
        self.Snapshot = partial(relayed, "snapshot") if relay_to else node.admin.Snapshot


async def query_all_nodes(
    target: str, ask: Callable[[Admin], Awaitable[Response]]
) -> tuple[dict[str, Response], dict[str, str]]:
    """Calls `ask` for every node, and returns the responses and the error messages, both by node id.

    Exits with code 1 if no node responds.
    """
    async with open_client(split_targets(target)) as client:
        topology = await client.nodes.topology()
        results, failures = await AllNodes(client, topology).ask(topology, ask)
    if not results:
        exit_without_results(failures)
    return results, failures


class AllNodes:
    """Sends an admin request to every member of a cluster.

    If a member's own address is unreachable, as behind a port-forward, one of the client's targets relays the
    request.
    """

    def __init__(self, client: Client, first: Topology) -> None:
        """`first` must be the first topology that the client fetched: only that one comes from a target."""
        self._nodes = client.nodes
        targets = self._nodes.targets
        self._known_addresses = {first.node_id: targets[0]} if len(targets) == 1 else {}
        """Target address by node id, if the client has a single target."""
        self._relays: dict[str, str] = {}
        """By node id, the target that last relayed a request to the node."""

    async def ask(
        self, topology: Topology, ask: Callable[[Admin], Awaitable[Response]]
    ) -> tuple[dict[str, Response], dict[str, str]]:
        """Calls `ask` for each ring member. Returns the responses and the error messages, by node id."""
        members = list(filter(is_in_ring, topology.members))
        responses = await asyncio.gather(
            *(self._ask(member, ask) for member in members), return_exceptions=True
        )
        results: dict[str, Response] = {}
        failures = {
            member.node_id: "the other nodes consider it dead"
            for member in topology.members
            if member.state == MEMBER_STATE_DEAD
        }
        for member, response in zip(members, responses, strict=True):
            if isinstance(response, CallFailed):
                failures[member.node_id] = str(from_call(*response.status))
                self._relays.pop(member.node_id, None)
            elif isinstance(response, BaseException):
                raise response
            else:
                results[member.node_id] = response
        return results, failures

    def addresses(self, topology: Topology) -> list[str]:
        """Returns the addresses of the members that are called directly, not through a target."""
        others = self._known_addresses.keys() | self._relays.keys()
        return [member.address for member in topology.members if member.node_id not in others]

    async def _ask(self, member: Member, ask: Callable[[Admin], Awaitable[Response]]) -> Response:
        node_id = member.node_id
        if node_id in self._relays:
            return await ask(Admin(self._nodes.at(self._relays[node_id]), node_id))
        address = self._known_addresses.get(node_id, member.address)
        try:
            return await ask(Admin(self._nodes.at(address)))
        except ConnectFailed:
            for target in (other for other in self._nodes.targets if other != address):
                try:
                    response = await ask(Admin(self._nodes.at(target), node_id))
                except ConnectFailed:
                    continue
                self._relays[node_id] = target
                return response
            raise


def exit_without_results(failures: Mapping[str, str]) -> NoReturn:
    """Prints the nodes' distinct error messages, and exits with code 1."""
    fail("the request failed on all nodes: " + "; ".join(dict.fromkeys(failures.values())))


def exit_if_incomplete(failures: Mapping[str, str]) -> None:
    """If nodes gave no result, lists them on stderr and exits with code 1."""
    for node_id, why in failures.items():
        print(f"{node_id}: request failed: {why}", file=sys.stderr)
    if failures:
        raise typer.Exit(1)
