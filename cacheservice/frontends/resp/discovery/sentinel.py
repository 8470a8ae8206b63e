"""Lets every node act as a Sentinel, which names a master and reports when the client should use another.

When a node drains or fails, subscribers get +sdown and +switch-master for the name that their connection last
asked for, or else for each of redis_master_names. They also get failover-end, which Lettuce accepts for any
name. These channels are not topics: they need no right, and a PUBLISH does not reach them.

StackExchange.Redis cannot use a node as a Sentinel, so its `serviceName` must be removed.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain

from cacheservice.frontends.resp.connection import Connection, Port
from cacheservice.frontends.resp.discovery.directory import MAX_NODES, Directory, Endpoint
from cacheservice.frontends.resp.discovery.probes import is_stackexchange
from cacheservice.frontends.resp.errors import NO_AUTH
from cacheservice.frontends.resp.registry import command
from cacheservice.limits import MAX_MASTER_NAME_LENGTH
from cacheservice.resp.glob import Glob
from cacheservice.resp.protocol import Error, Map, Reply

_EVENTS = re.compile(
    rb"(\+|-|\[-\+\])([so]down|sentinel|reboot|switch-master|(slave|replica)(-reconf-done)?)"
    rb"|\+(convert-to-slave|elected-leader|reset-master|role-change)"
    rb"|failover-end(-for-timeout)?|fix-slave-config"
)
"""The channels and patterns to which Sentinel's clients subscribe."""
_PUBLIC = (b"sentinel", b"ping", b"subscribe", b"psubscribe", b"unsubscribe", b"punsubscribe")
_PUBLIC_OF_CLIENT = (b"setname", b"setinfo", b"maint_notifications")
_ANY_NAME = "Accepts any name."
_OTHERS = f"Accepts any name, and lists up to {MAX_NODES - 1} nodes."

Deliver = Callable[[str, bytes], None]
"""Takes a channel and a message."""


class Sentinel:
    """The subscribers to Sentinel's events, and the rights of clients without a password."""

    def __init__(self, port: Port, directory: Directory) -> None:
        self._port = port
        self._directory = directory
        self._subscribers: dict[Deliver, _Subscriber] = {}

    def check_anonymous(self, connection: Connection, args: list[bytes]) -> None:
        """Raises Error unless a client may send this command without authentication."""
        name = args[0].lower()
        if self._port.settings.redis_sentinel_auth == "required":
            hint = ' Give the client a Sentinel password, or set redis_sentinel_auth = "none".'
            raise Error(NO_AUTH + hint if name == b"sentinel" else NO_AUTH)
        is_greeting = name == b"client" and len(args) > 1 and args[1].lower() in _PUBLIC_OF_CLIENT
        if not (is_greeting or name in _PUBLIC):
            raise Error(NO_AUTH)
        if name in (b"sentinel", b"subscribe", b"psubscribe"):
            self._port.clients.waive_login(connection)

    def listening(
        self, connection: Connection, name: bytes, is_pattern: bool, deliver: Deliver
    ) -> AbstractContextManager[None] | None:
        """Returns the subscription to Sentinel's events, or None if the name is a topic's.

        The events are no topics: they need no right, and nobody can publish one to redirect other clients.
        """
        is_anonymous = connection.account is None
        # node-redis leaves out the sign of one pattern, and Lettuce 6 subscribes to everything.
        is_usual_pattern = is_pattern and (name == b"switch-master" or (name == b"*" and is_anonymous))
        if is_usual_pattern or _EVENTS.fullmatch(name):
            matches = Glob(name).matches if is_pattern else name.__eq__
            return self._subscribed(deliver, _Subscriber(connection, matches, self._directory))
        if is_anonymous:
            raise Error(NO_AUTH)
        return None

    def beside_topics(
        self, connection: Connection, glob: bytes | None, deliver: Deliver
    ) -> AbstractContextManager[None]:
        """Adds `failover-end` to the subscription of Lettuce 6 to all topics.

        An application may subscribe to `*` too, so the topics remain, and the other events are left out.
        """
        if glob != b"*" or not connection.labels.get("lib-name", "").startswith("Lettuce"):
            return nullcontext()
        return self._subscribed(deliver, _Subscriber(connection, b"failover-end".__eq__, self._directory))

    @contextmanager
    def _subscribed(self, deliver: Deliver, subscriber: _Subscriber) -> Iterator[None]:
        self._subscribers[deliver] = subscriber
        try:
            yield
        finally:
            del self._subscribers[deliver]

    async def run(self) -> None:
        """Tells the subscribers about changes of the members, until it is cancelled."""
        while True:
            await self._directory.changed.wait()
            self._directory.changed.clear()
            for deliver, subscriber in list(self._subscribers.items()):
                await self._port.gateway.scheduler.pause("sentinel")
                if deliver in self._subscribers:
                    subscriber.update(deliver)


class _Subscriber:
    def __init__(
        self, connection: Connection, matches: Callable[[bytes], bool], directory: Directory
    ) -> None:
        self._connection = connection
        self._matches = matches
        self._directory = directory
        self._nodes = directory.nodes_for(connection)

    def update(self, deliver: Deliver) -> None:
        """Names the master if it has changed, or if a node has gone that another Sentinel may have named."""
        before, self._nodes = self._nodes, self._directory.nodes_for(self._connection)
        gone = [each for each in before if each not in self._directory.serving and each not in self._nodes]
        master = self._nodes[0]
        if master == before[0] and not gone:
            return
        old = gone[0] if master == before[0] else before[0]
        asked = self._connection.master_name
        for name in [asked] if asked else map(str.encode, self._connection.port.settings.redis_master_names):
            if gone and self._matches(b"+sdown"):
                deliver("+sdown", b"master %b %b" % (name, _words(gone[0])))
            if self._matches(b"+switch-master"):
                deliver("+switch-master", b" ".join([name, _words(old), _words(master)]))
        # Lettuce waits for an event if it reads from replicas, and accepts only this one for any name.
        if self._matches(b"failover-end"):
            deliver("failover-end", b"master %b %b" % (asked or b"mymaster", _words(old)))


def _words(node: Endpoint) -> bytes:
    return f"{node.host} {node.port}".encode()


def _describe(connection: Connection, args: list[bytes]) -> list[Endpoint]:
    """Returns the client's master and replicas, and remembers the name that it uses for them."""
    if is_stackexchange(connection):
        raise Error("ERR unknown command 'SENTINEL' for this client, which would send no data to a Sentinel")
    if args[2:]:
        if len(args[2]) > MAX_MASTER_NAME_LENGTH:
            raise Error(f"ERR the name of a master must be at most {MAX_MASTER_NAME_LENGTH} bytes")
        connection.master_name = args[2]
    return Directory.of(connection).nodes_for(connection)


def _fields(name: bytes | str, node: Endpoint, flags: str, more: dict[str, object]) -> Map:
    fields = {"ip": node.host, "port": node.port, "runid": node.id, "flags": flags, **more}
    return Map(["name", name, *chain.from_iterable((field, str(value)) for field, value in fields.items())])


def _master(name: bytes | str, nodes: list[Endpoint]) -> Map:
    others = len(nodes) - 1
    more = {"num-slaves": others, "num-other-sentinels": others, "quorum": 1, "config-epoch": 1}
    return _fields(name, nodes[0], "master", {"role-reported": "master", **more})


@command("sentinel|get-master-addr-by-name", 3, _ANY_NAME)
def master_address(connection: Connection, args: list[bytes]) -> Reply:
    master = _describe(connection, args)[0]
    return [master.host, str(master.port)]


@command("sentinel|master", 3, _ANY_NAME)
def master(connection: Connection, args: list[bytes]) -> Reply:
    return _master(args[2], _describe(connection, args))


@command("sentinel|masters", 2, "Lists `redis_master_names`, and is refused if there are none.")
def masters(connection: Connection, args: list[bytes]) -> Reply:
    if not connection.port.settings.redis_master_names:  # Even an empty list passes for a Sentinel's answer.
        raise Error("ERR unknown command 'SENTINEL', because redis_master_names is empty")
    nodes = _describe(connection, args)
    return [_master(name, nodes) for name in connection.port.settings.redis_master_names]


@command("sentinel|replicas", 3, _OTHERS)
@command("sentinel|slaves", 3, _OTHERS)
def replicas(connection: Connection, args: list[bytes]) -> Reply:
    first, *others = _describe(connection, args)
    link = {"master-link-status": "ok", "master-host": first.host, "master-port": first.port}
    return [_fields(f"{each.host}:{each.port}", each, "slave", link) for each in others]


@command("sentinel|sentinels", 3, _OTHERS)
def sentinels(connection: Connection, args: list[bytes]) -> Reply:
    own = Directory.of(connection).own(connection)
    others = [each for each in _describe(connection, args) if each != own]
    return [_fields(each.id, each, "sentinel", {}) for each in others[: MAX_NODES - 1]]
