"""The faults, clocks and leak checks that no public interface of a node offers.

Prefer settings, a relay, or what the node reports (see reports.py).
"""

from collections.abc import Iterator
from contextlib import contextmanager

from cacheservice.clock import ManualClock
from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.listener import RedisListener
from cacheservice.node.loading.change_times import LONG_AGO, RoleHistory
from cacheservice.node.node import Node
from cacheservice.resp import scripting
from cacheservice.server.app import NodeServer
from cacheservice.server.gateway import Gateway
from cacheservice.server.process.memory import NodeBuffers


def node_of(server: NodeServer) -> Node:
    return server._node


def awaited_bytes(server: NodeServer) -> int:
    """Returns the memory of the results of pops that are not acknowledged."""
    return server._node.shard.completions._awaited_bytes()


def gateway_of(server: NodeServer) -> Gateway:
    return server._gateway


def redis_listener_of(server: NodeServer) -> RedisListener:
    return server._redis


def timed_calls(server: NodeServer) -> dict[object, int]:
    """Returns the counts of the latency metrics by their labels, at once. A scrape may be a second old."""
    return {labels: sum(each.counts) for labels, each in server._telemetry._durations.calls.by_labels.items()}


def redis_connections(server: NodeServer) -> list[Connection]:
    """Returns the node's ends, so that a test decides what arrives together. Named ones come first."""
    return sorted(server._redis._open, key=lambda each: "name" not in each.labels)


@contextmanager
def not_joined(server: NodeServer) -> Iterator[None]:
    server._admission.is_open = False
    yield
    server._admission.is_open = True


async def announce_drain(server: NodeServer) -> None:
    await server._gossip.leave(final=False)


def stop_watches(server: NodeServer) -> None:
    """Ends the node's watches, and refuses new ones."""
    server._watches.close()


def allow_watches(server: NodeServer) -> None:
    server._watches._closed = False


def limit_topic_memory(server: NodeServer, limit: int) -> None:
    server._pubsub.topics.memory.budget.limit = limit


def limit_watch_backlog(server: NodeServer, events: int) -> None:
    [[backlog]] = server._node.events._watchers.values()
    backlog._size = events


def has_dropped_events(server: NodeServer) -> bool:
    [[backlog]] = server._node.events._watchers.values()
    return bool(backlog._lost)


def evict_entries(server: NodeServer, prefix: str) -> None:
    """Evicts up to 100 entries from the part of the store that holds the prefix."""
    part = server._node.shard.part(prefix)
    part._make_room(part.limit, 0, 100)


def drop_export_pins(server: NodeServer, key: str) -> None:
    pins = server._node.exporter._pins
    for pin in [pin for pin in pins._pins if pin[2] == key]:
        pins.drop(*pin)


def pretend_keys_move_in(server: NodeServer, delay_ms: int) -> int:
    """Returns the time of the move, by the node's clock."""
    moved_at = server._node.ownership._holders_changed_at = server._node.now_ms() + delay_ms
    return moved_at


def pretend_stall(server: NodeServer) -> None:
    """As if the process had paused until now."""
    server._node.ownership._ran_at -= 10_000


def recognize_stall(server: NodeServer) -> None:
    """As if the process had paused until now, and other input had come first."""
    pretend_stall(server)
    server._pool.before_input()


def pretend_slow_transaction(server: NodeServer, began: int, ended: int) -> None:
    server._gateway._coordinator._primary.transactions.time_share.record("slow", began, ended)


def backdate_start(server: NodeServer) -> None:
    """A node refuses retries whose first attempt may precede its own start, and estimates that time early."""
    server._node.shard.completions._started -= 10_000


def end_initial_settle_window(server: NodeServer) -> None:
    server._node.shard.loading._settling._as_holder = RoleHistory(LONG_AGO)


def set_lease_clock(server: NodeServer, clock: ManualClock) -> None:
    server._node.shard.loading._leases._clock = clock


def shorten_slices(server: NodeServer) -> None:
    """Makes the scheduler run only a step or two in each slice."""
    server._scheduler._cpu_ns = ManualClock().cpu_ns


def watch_count(server: NodeServer) -> int:
    by_prefix = server._node.events._watchers
    assert all(by_prefix.values()), "a prefix without watchers has leaked"
    return sum(map(len, by_prefix.values()))


def pinned_keys(server: NodeServer) -> set[str]:
    return {key for _, _, key in server._node.exporter._pins._pins}


def has_seen_retries(server: NodeServer) -> bool:
    return any(account.retries for account in server._node.shard.completions._accounts.values())


def permits_of(server, key):
    return list(server._node.shard.loading._leases.origins.of(key).rule.permits.values())


def lease_polls_started(server: NodeServer) -> int:
    return server._node.waiting._waits._polls_started


def redis_buffer_bytes(server: NodeServer) -> int:
    return server._redis.clients.budget.used


def is_interpreter_running() -> bool:
    return scripting.INTERPRETER._child is not None


def requests_in_flight(connection: Connection) -> int:
    """Returns the number of parsed commands that a connection of the Redis port holds."""
    return 0 if connection._window is None else len(connection._window.requests)


def buffers_of(server: NodeServer) -> NodeBuffers:
    return server._buffers
