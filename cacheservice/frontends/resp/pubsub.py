"""Redis's pub/sub commands. A channel is the topic of the same name, in every database.

RESP cannot report lost messages. So at a gap the subscriber is disconnected, as it would be by Redis.

The sharded commands use the same channels. A command's *kind* is the letter before SUBSCRIBE, if any.

The messages of one connection arrive in their order, across channels too. For that, a PUBLISH to another
channel than the last waits until the subscribers' nodes have the earlier messages, or for a second.
"""

import asyncio
import logging
import re
from contextlib import ExitStack

from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.registry import command, find_local
from cacheservice.keys import prefix_to_text, to_bytes, to_text
from cacheservice.resp.glob import Glob
from cacheservice.resp.protocol import Encoded, Error, Push, Reply
from cacheservice.resp.refusals import KEYSPACE_EVENTS
from cacheservice.resp.table import lookup, wrong_arity
from cacheservice.server.codecs.decode import key_
from cacheservice.server.gateway import resolve

_log = logging.getLogger(__name__)

INVALIDATIONS = b"__redis__:invalidate"
"""The channel of CLIENT TRACKING with REDIRECT. It is not a topic, and needs no right."""

_KEYSPACE_CHANNEL = re.compile(rb"__key(space|event|[*?[])")
"""Begins the channels of keyspace events, and the patterns for them."""
_NO_REPLY = Encoded(b"")
_PLAIN, _PATTERN, _SHARD = b"", b"p", b"s"
_SHARED = "Shard channels are the ordinary channels."
_GAPS = "The connection is closed if messages may have been lost. No keyspace notifications."


class _Subscription:
    """A connection's subscription to one channel or pattern."""

    def __init__(self, owner: Subscriptions, name: bytes, kind: bytes) -> None:
        self._connection = owner.connection
        self._head = [b"pmessage", name] if kind == _PATTERN else [kind + b"message"]
        self._confirmation = Push([kind + b"subscribe", name, owner.count(kind) + 1])
        self.has_answer = asyncio.Event()
        self.resources = ExitStack()

    def on_begin(self) -> None:
        self._connection.push(self._confirmation)
        self.has_answer.set()

    def on_message(self, topic: str, value: bytes) -> None:
        self._connection.push(Push([*self._head, to_bytes(topic), value]))

    def on_end(self, reason: str) -> None:
        self.has_answer.set()
        if not self._connection.is_closed:
            _log.debug("disconnecting subscriber %d: %s", self._connection.id, reason)
            self._connection.port.clients.drop(self._connection, "subscription")


class Subscriptions:
    """The channels and patterns of one connection."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._held: dict[bytes, dict[bytes, _Subscription]] = {_PLAIN: {}, _PATTERN: {}, _SHARD: {}}
        """By kind and name."""
        connection.on_close.append(self._close)

    @staticmethod
    def of(connection: Connection) -> Subscriptions:
        if not isinstance(found := connection.subscriptions, Subscriptions):
            found = connection.subscriptions = Subscriptions(connection)
        return found

    def __len__(self) -> int:
        return sum(map(len, self._held.values()))

    def sizes(self) -> dict[str, int]:
        """Returns the number of each kind, as the fields of CLIENT INFO."""
        return {f"{kind.decode()}sub": len(held) for kind, held in self._held.items()}

    def count(self, kind: bytes) -> int:
        """Returns the number in a confirmation, for which Redis counts shard channels separately."""
        shards = len(self._held[_SHARD])
        return shards if kind == _SHARD else len(self) - shards

    async def add(self, name: bytes, kind: bytes) -> None:
        """Subscribes, and confirms it as soon as every later message will arrive."""
        connection, held, is_pattern = self.connection, self._held[kind], kind == _PATTERN
        if name in held:
            connection.push(Push([kind + b"subscribe", name, self.count(kind)]))
            return
        subscription = _Subscription(self, name, kind)
        sentinel = connection.port.sentinel
        if events := sentinel and sentinel.listening(connection, name, is_pattern, subscription.on_message):
            subscription.resources.enter_context(events)
            subscription.on_begin()
        elif name == INVALIDATIONS:
            subscription.on_begin()
        else:
            topic = prefix_to_text(Glob(name).prefix) if is_pattern else _topic(name)
            glob, enter = name if is_pattern else None, subscription.resources.enter_context
            enter(connection.gateway.listening(connection.caller, topic, glob, subscription))
            if sentinel is not None:
                enter(sentinel.beside_topics(connection, glob, subscription.on_message))
        held[name] = subscription
        if connection.version == 2:
            connection.intercept = _execute_subscribed
        try:
            async with asyncio.timeout(connection.gateway.default_timeout_ms / 1_000):
                await subscription.has_answer.wait()
        except TimeoutError:  # Clients subscribe again after a lost connection, but not after an error.
            subscription.on_end("a node did not confirm the subscription")

    def remove(self, names: list[bytes], kind: bytes) -> None:
        """Unsubscribes from the names, or from all if none is given, and confirms each."""
        head, held = kind + b"unsubscribe", self._held[kind]
        if not (names or held):
            self.connection.push(Push([head, None, self.count(kind)]))
        for name in names or list(held):
            if name in held:
                held.pop(name).resources.close()
            self.connection.push(Push([head, name, self.count(kind)]))
        if not self:
            self.connection.intercept = None

    def _close(self) -> None:
        self.connection.subscriptions = None
        for held in self._held.values():
            for subscription in held.values():
                subscription.resources.close()


def _execute_subscribed(connection: Connection, args: list[bytes]) -> Reply:
    """Executes a command of a RESP2 subscriber, which cannot tell most replies from messages."""
    name = (find_local(args) or lookup(args)).name
    if not name.endswith("subscribe") and name not in ("ping", "quit", "reset"):
        raise Error(
            f"ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET "
            "are allowed in this context"
        )
    return [b"pong", b"".join(args[1:])] if name == "ping" and len(args) <= 2 else connection.execute(args)


def _topic(channel: bytes) -> str:
    return key_(to_text(channel), "channel")


@command("subscribe", -2, _GAPS)
@command("psubscribe", -2, f"{_GAPS} Needs the right to read the text before the first wildcard.")
@command("ssubscribe", -2, _SHARED)
async def subscribe(connection: Connection, args: list[bytes]) -> Reply:
    for name in args[1:]:
        if connection.is_closed:
            break
        await Subscriptions.of(connection).add(name, args[0].lower().removesuffix(b"subscribe"))
        if _KEYSPACE_CHANNEL.match(name):
            connection.port.stats.refusals.count(args, *KEYSPACE_EVENTS)
    return _NO_REPLY


@command("unsubscribe", -1)
@command("punsubscribe", -1)
@command("sunsubscribe", -1, _SHARED)
def unsubscribe(connection: Connection, args: list[bytes]) -> Reply:
    Subscriptions.of(connection).remove(args[1:], args[0].lower().removesuffix(b"unsubscribe"))
    return _NO_REPLY


@command("publish", 3, "At most `max_value_bytes`.")
@command("spublish", 3, _SHARED)
def publish(connection: Connection, args: list[bytes]) -> Reply:
    return connection.gateway.publish(connection.caller, _topic(args[1]), args[2], None, connection.publisher)


@command("pubsub|channels", -2)
@command("pubsub|shardchannels", -2, _SHARED)
async def pubsub_channels(connection: Connection, args: list[bytes]) -> Reply:
    if len(args) > 3:
        raise wrong_arity(f"pubsub|{args[1].lower().decode()}")
    glob = Glob(args[2] if len(args) == 3 else b"*")
    counts, _ = await resolve(
        connection.gateway.count_subscribers(connection.caller, prefix_to_text(glob.prefix))
    )
    return list(filter(glob.matches, map(to_bytes, counts)))


@command("pubsub|numsub", -2, "Needs the right to read the channels' common prefix.")
@command("pubsub|shardnumsub", -2, _SHARED)
async def pubsub_numsub(connection: Connection, args: list[bytes]) -> Reply:
    topics = [_topic(channel) for channel in args[2:]]
    prefix, last = min(topics, default=""), max(topics, default="")
    while not last.startswith(prefix):
        prefix = prefix[:-1]
    counts, _ = await resolve(connection.gateway.count_subscribers(connection.caller, prefix))
    return [item for channel in args[2:] for item in (channel, counts[to_text(channel)])]


@command("pubsub|numpat", 2, "Needs the right to read all keys.")
async def pubsub_numpat(connection: Connection, _: list[bytes]) -> Reply:
    _counts, globs = await resolve(connection.gateway.count_subscribers(connection.caller, ""))
    return len(globs)
