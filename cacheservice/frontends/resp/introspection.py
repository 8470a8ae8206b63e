"""The commands with which clients and tools ask about the server."""

import os
import time
from collections.abc import Mapping
from itertools import chain
from math import ceil

from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.registry import LOCAL_COMMANDS, LOCAL_NAMES, command, find_local
from cacheservice.frontends.resp.session import REDIS_VERSION
from cacheservice.keys import DATABASES, namespace_of
from cacheservice.resp.database import prefix_of
from cacheservice.resp.glob import Glob
from cacheservice.resp.protocol import Error, Map, Reply, Set, Status, Verbatim
from cacheservice.resp.scripting import declared_keys
from cacheservice.resp.table import ALL, COMMANDS, FIRST, NONE, Command, Keys, lookup, names_in, shown
from cacheservice.server.process.memory import resident_bytes
from cacheservice.server.telemetry.telemetry import VERSION

MAX_NAMES = 256
"""Maximum number of patterns of CONFIG GET, and of names of COMMAND INFO."""
_KEYS: Mapping[bytes, tuple[Keys, ...]] = {
    b"set": (FIRST,),  # Its options only decide whether it reads the key.
    b"evalsha": (declared_keys,),
    b"evalsha_ro": (declared_keys,),
    b"watch": (ALL,),
    b"spublish": (FIRST,),
    b"ssubscribe": (ALL,),
    b"sunsubscribe": (ALL,),
}
"""The keys of commands that are not in the table, or whose entry there does not say where they are."""
_FLAGS: Mapping[bytes, tuple[str, ...]] = {
    **dict.fromkeys((b"flushall", b"flushdb"), ("write",)),
    **dict.fromkeys((b"keys", b"scan", b"dbsize", b"randomkey", b"evalsha_ro"), ("readonly",)),
    b"eval": (),
    # redis-py's client for Redis Cluster does not send these without the flag.
    **dict.fromkeys((b"publish", b"spublish"), ("pubsub",)),
    **{kind + name: ("pubsub",) for kind in (b"", b"p", b"s") for name in (b"subscribe", b"unsubscribe")},
}
"""Redis's flags of the commands for which they do not follow from the table."""


@command("time", 1)
def time_(_connection: Connection, _: list[bytes]) -> Reply:
    return [str(part) for part in divmod(time.time_ns() // 1_000, 1_000_000)]


@command("role", 1)
def role(_connection: Connection, _: list[bytes]) -> Reply:
    return ["master", 0, []]


@command(
    "info",
    -1,
    "Has fewer fields, which describe this node. `keyspace` describes the cluster, and can be ten seconds "
    "old. Above 20,000 entries on a node it is an estimate, which may lack a small database; `DBSIZE` is "
    "exact. Unless that section is named, it leaves out nodes that have not yet counted their keys.",
)
async def info(connection: Connection, args: list[bytes]) -> Reply:
    wanted = {name.lower() for name in args[1:]}
    wants_all = not wanted or wanted & {b"all", b"default", b"everything"}
    sections = dict(_sections(connection))
    if wants_all or b"keyspace" in wanted:
        # Some clients send a plain INFO on each new connection.
        sections["Keyspace"] = await _keyspace(connection, allows_stale=b"keyspace" not in wanted)
    return Verbatim(
        "\r\n".join(
            f"# {section}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in fields.items())
            for section, fields in sections.items()
            if wants_all or section.lower().encode() in wanted
        )
    )


async def _keyspace(connection: Connection, *, allows_stale: bool) -> Mapping[str, object]:
    gateway = connection.gateway
    readable = [
        number for number in range(DATABASES) if gateway.may_read(connection.caller, prefix_of(number))
    ]
    if not (readable and gateway.is_open()):
        return {}
    return {
        f"db{each.number}": f"keys={each.keys},expires={each.expiring_keys},"
        f"avg_ttl={each.ttl_seconds * 1_000 / (each.expiring_keys or 1):.0f}"
        for each in await connection.port.databases.of_cluster(allows_stale=allows_stale)
        if each.number in readable
    }


def _sections(connection: Connection) -> Mapping[str, Mapping[str, object]]:
    port, cpu = connection.port, os.times()
    usage = connection.gateway.usage(connection.caller)
    configuration = _configuration(connection)
    uptime = int(time.monotonic() - port.started_at)
    # Entries still have a loan that was recalled until they are evicted.
    limit = max(port.settings.max_memory + usage["loan"], usage["bytes"])
    return {
        "Server": {
            "redis_version": REDIS_VERSION,
            "cacheservice_version": VERSION,
            "redis_mode": "standalone",
            "arch_bits": 64,
            "process_id": os.getpid(),
            "tcp_port": connection.transport.get_extra_info("sockname")[1],
            "uptime_in_seconds": uptime,
            "uptime_in_days": uptime // 86_400,
        },
        "Clients": {
            "connected_clients": port.stats.connections,
            "maxclients": port.clients.current_limit(),
            "blocked_clients": connection.gateway.blocked_callers(),
        },
        "Memory": {
            "used_memory": usage["bytes"],
            "used_memory_human": f"{usage['bytes'] / 2**20:.2f}M",
            "used_memory_rss": resident_bytes(),
            "maxmemory": limit,
            "maxmemory_human": f"{limit / 2**20:.2f}M",
            "maxmemory_policy": configuration["maxmemory-policy"],
        },
        "Persistence": {
            "loading": int(not connection.gateway.is_open()),
            "aof_enabled": int(configuration["appendonly"] == "yes"),
        },
        "Stats": {
            "total_connections_received": port.stats.accepted,
            "total_commands_processed": sum(port.stats.commands.values()),
            "rejected_connections": port.stats.dropped["limit"],
            "evicted_clients": port.stats.dropped["memory"],
            "expired_keys": usage["expirations"],
            "evicted_keys": usage["evictions"],
            "keyspace_hits": usage["hits"],
            "keyspace_misses": usage["misses"],
        },
        "Replication": {"role": "master", "connected_slaves": 0},
        "CPU": {"used_cpu_sys": f"{cpu.system:.6f}", "used_cpu_user": f"{cpu.user:.6f}"},
        "Cluster": {"cluster_enabled": 0},
    }


def _configuration(connection: Connection) -> Mapping[str, object]:
    settings = connection.port.settings
    namespace = settings.namespace(namespace_of(prefix_of(connection.database)))
    is_strict, has_disk = namespace.consistency == "strict", settings.data_dir is not None
    eviction = {"lfu": "allkeys-lfu", "noeviction": "noeviction"}.get(namespace.policy, "allkeys-lru")
    return {
        "appendonly": "yes" if has_disk and (is_strict or namespace.journal != "none") else "no",
        "cluster-enabled": "no",
        "databases": DATABASES,
        "maxclients": connection.port.clients.limit,
        "maxmemory": int(settings.max_memory),
        "maxmemory-policy": eviction,
        "notify-keyspace-events": "",
        "proto-max-bulk-len": int(settings.max_value_bytes),
        "save": f"{ceil(settings.snapshot_seconds)} 1" if has_disk and settings.snapshot_seconds else "",
        "timeout": 0,
    }


@command(
    "config|get",
    -3,
    "Knows ten parameters. `appendonly` and `maxmemory-policy` describe the selected database.",
)
def config_get(connection: Connection, args: list[bytes]) -> Reply:
    patterns = [Glob(pattern) for pattern in _names(args)]
    found = [
        (name, str(value))
        for name, value in _configuration(connection).items()
        if any(pattern.matches(name.encode()) for pattern in patterns)
    ]
    return Map(list(chain.from_iterable(found)))


def _names(args: list[bytes]) -> list[bytes]:
    if len(args) - 2 > MAX_NAMES:
        raise Error(f"ERR at most {MAX_NAMES} names are allowed")
    return [name[:32].lower() for name in args[2:]]


@command("slowlog|get", -2, "Always empty; the status page lists slow calls.")
@command("latency|latest", 2, "Always empty.")
@command("module|list", 2, "Always empty.")
def empty_list(_connection: Connection, _: list[bytes]) -> Reply:
    return []


@command("slowlog|len", 2, "Always 0.")
def slowlog_len(_connection: Connection, _: list[bytes]) -> Reply:
    return 0


@command("command|count", 2)
def command_count(_connection: Connection, _: list[bytes]) -> Reply:
    return len(_all_commands())


@command("command|list", 2, "No filters.")
def command_list(_connection: Connection, _: list[bytes]) -> Reply:
    return _all_commands()


@command("command", -1, "As `COMMAND INFO`. There is no `COMMAND DOCS`, so redis-cli uses its built-in help.")
@command("command|info", -2, "Has the arity, the key positions, and four flags.")
def command_info(_: Connection, args: list[bytes]) -> Reply:
    if len(args) > 1 and args[1].lower() != b"info":
        raise Error(f"ERR unknown subcommand '{shown(args[1])}'. Try COMMAND HELP.")
    return [_describe(name) for name in _names(args) or _all_commands()]


@command("command|getkeys", -3, "Lists each key once.")
def command_getkeys(_: Connection, args: list[bytes]) -> Reply:
    """redis-py's client for Redis Cluster asks this before each command that has a number of keys."""
    asked, name = args[2:], args[2].lower()
    if name not in COMMANDS and name not in LOCAL_NAMES:
        raise Error("ERR Invalid command specified")
    found = lookup(asked) if name in COMMANDS else find_local(asked)
    places = _KEYS.get(name) or ((found.reads, found.writes) if isinstance(found, Command) else ())
    if not (keys := {key for each in places for key in names_in(asked, each)}):
        raise Error("ERR The command has no key arguments")
    return list(dict.fromkeys(arg for arg in asked[1:] if arg in keys))


def _all_commands() -> list[bytes]:
    return sorted(LOCAL_NAMES | COMMANDS.keys())


def _describe(name: bytes) -> Reply:
    flags, keys = [], _KEYS.get(name, ())
    if found := COMMANDS.get(name):
        arity, keys = found.arity, keys or (found.reads, found.writes)
        flags = ["write"] if found.writes is not NONE else ["readonly"] if found.reads is not NONE else []
    elif name in LOCAL_NAMES:
        arity = LOCAL_COMMANDS[name].arity if name in LOCAL_COMMANDS else -2
    else:
        return None
    flags = list(_FLAGS.get(name, flags))
    if any(map(callable, keys)):
        flags.append("movablekeys")
    return [
        name,
        arity,
        Set([Status(flag) for flag in flags]),
        *_positions(keys, arity),
        Set([]),
        Set([]),
        Set([]),
        Set([]),
    ]


def _positions(keys: tuple[Keys, ...], arity: int) -> list[int]:
    """Returns the first and last position of the keys that do not move, and their step. -1 is the end."""
    slices = [each for each in keys if isinstance(each, slice) and each is not NONE]
    if not slices:
        return [0, 0, 0]
    lasts = [(each.stop or max(0, arity)) - 1 for each in slices]
    last = min(lasts) if min(lasts) < 0 else max(lasts)
    return [min(each.start for each in slices), last, slices[0].step or 1]
