"""Parses the output of `redis-cli MONITOR`, for Redis and Valkey."""

import re
from array import array
from collections.abc import Iterator, Sequence
from zlib import crc32

from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.tools.traces.request import Ignored, LogFormat, MalformedRecord, Request, by_lines, lines_of

_COMMAND = re.compile(r'\d+\.\d{6} \[\d+ [^"]+\] "')
_REMARK = re.compile(
    r"OK\s*$|Warning: |Error: |nohup: |Script (started|done) |\^C|\(error\) |Could not connect "
)
"""Lines of redis-cli itself, and of the programs that people record it with."""
_ARGUMENT = re.compile(r'"((?:[^"\\]+|\\.)*)"')
_WHOLE = re.compile(r'[^"]+("([^"\\]|\\.)*+" ?)+')
_SIZES = 1 << 22
_POSITIVE = re.compile(r"[1-9][0-9]{0,18}")


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_READS = _names("""
    BITCOUNT BITFIELD_RO BITPOS GEODIST GEOHASH GEOPOS GEOSEARCH GET GETBIT GETEX GETRANGE HEXISTS HGET
    HGETALL HKEYS HLEN HMGET HRANDFIELD HSCAN HSTRLEN HVALS JSON.GET LINDEX LLEN LPOS LRANGE SCARD SISMEMBER
    SMEMBERS SMISMEMBER SORT_RO SRANDMEMBER SSCAN STRLEN SUBSTR XLEN XRANGE XREVRANGE ZCARD ZCOUNT ZLEXCOUNT
    ZMSCORE ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANK ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE
    ZREVRANK ZSCAN ZSCORE
""")
_CHANGES = _names("""
    APPEND BITFIELD DECR DECRBY GEOADD HDEL HINCRBY HINCRBYFLOAT HMSET HSET HSETNX INCR INCRBY INCRBYFLOAT
    JSON.SET LINSERT LPOP LPUSH LPUSHX LREM LSET LTRIM PFADD RPOP RPUSH RPUSHX SADD SETBIT SETRANGE SPOP SREM
    XADD XDEL XTRIM ZADD ZINCRBY ZPOPMAX ZPOPMIN ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE
""")
"""Write commands whose arguments do not reveal the size of the resulting value."""
_WITHOUT_EFFECT = _names("""
    ACL ASKING AUTH BGREWRITEAOF BGSAVE CLIENT CLUSTER COMMAND CONFIG DBSIZE DISCARD ECHO EVAL EVALSHA
    EVALSHA_RO EVAL_RO EXEC EXPIRETIME FCALL FCALL_RO FUNCTION HELLO INFO KEYS LASTSAVE LATENCY MEMORY MODULE
    MONITOR MULTI OBJECT PEXPIRETIME PING PSUBSCRIBE PTTL PUBLISH PUBSUB PUNSUBSCRIBE QUIT RANDOMKEY READONLY
    READWRITE REPLCONF RESET ROLE SAVE SCAN SCRIPT SELECT SLOWLOG SPUBLISH SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE
    TIME TTL TYPE UNSUBSCRIBE UNWATCH WAIT WAITAOF WATCH
""")
"""Commands that neither read nor change values. The commands of a script have lines of their own."""
_CONDITIONS = _names("NX XX IFEQ IFNE IFDEQ IFDNE")
_EXPIRIES = _names("EX PX EXAT PXAT")
_COMPARISONS = _names("IFEQ IFNE IFDEQ IFDNE")
_SET_OPTIONS = (_EXPIRIES | {"KEEPTTL"}, _COMPARISONS | {"NX", "XX"}, _names("GET"))
"""Groups of mutually exclusive options of SET."""


class _Rejected(Exception):
    """The command has invalid arguments, so Redis rejected it. MONITOR logs it nevertheless."""


class _Sizes:
    """Remembers each key's last written size, because MONITOR does not log the size of reads.

    It is a fixed-size hash table without collision handling, so a few keys get another key's size.
    """

    def __init__(self) -> None:
        self._sizes = array("I", bytes(4 * _SIZES))
        """Size plus one per slot; 0 for unknown."""

    def of(self, key: str) -> int | None:
        size = self._sizes[crc32(key.encode()) % _SIZES]
        return size - 1 if size else None

    def record(self, key: str, size: int) -> int:
        self._sizes[crc32(key.encode()) % _SIZES] = size + 1
        return size


def _matches(head: bytes) -> bool:
    lines = lines_of(head)
    commands = [line for line in lines if not _REMARK.match(line)]
    return all(map(_COMMAND.match, commands)) if commands else "OK" in map(str.strip, lines)


def _requests(lines: Iterator[str]) -> Iterator[Request | Ignored]:
    sizes = _Sizes()
    first_database = None
    for line in lines:
        if not (line.endswith("\n") or _WHOLE.fullmatch(line)):
            break  # The recording stopped in the middle of a line.
        time, _, rest = line.partition(" ")
        client, found, command = rest.rstrip().partition('] "')
        if not (found and command.endswith('"')):
            if _REMARK.match(line):
                continue
            raise MalformedRecord(line)
        # Splitting is faster than the regex, but wrong if an argument has an escaped quote before a space.
        is_plain = '\\" "' not in command
        arguments = command[:-1].split('" "') if is_plain else _ARGUMENT.findall(f'"{command}')
        name = arguments[0].upper()
        if name in _WITHOUT_EFFECT:
            continue
        database = client.partition(" ")[0]
        first_database = first_database or database
        if database != first_database:
            yield Ignored("the database of commands in other databases than the first")
        try:
            requests = _to_requests(name, arguments[1:], float(time), sizes)
            yield from _ignored_parts(name, arguments[1:]) if requests else [Ignored(_command_label(name))]
            yield from requests
        except _Rejected:
            yield Ignored("commands that the server has rejected")
        except IndexError, ValueError:
            raise MalformedRecord(line) from None


def _command_label(name: str) -> str:
    return name if re.fullmatch(r"[\w.-]{1,40}", name) else "others"


def _ignored_parts(name: str, arguments: Sequence[str]) -> Iterator[Ignored]:
    """Yields the effects of a command that the simulation ignores, such as the condition of SETNX."""
    options = {option.upper() for option in arguments[2:]} if name == "SET" else set()
    if name in ("SETNX", "MSETNX") or options & _CONDITIONS:
        yield Ignored(f"the condition of {name}")
    if "KEEPTTL" in options or (name == "GETEX" and arguments[1:]):
        yield Ignored(f"the time to live of {'SET KEEPTTL' if options else name}")
    if name in ("GETDEL", "GETSET") or "GET" in options:
        yield Ignored(f"the read of {name}")


def _to_requests(name: str, arguments: Sequence[str], time: float, sizes: _Sizes) -> list[Request]:
    """Returns the command's requests; none if it is not simulated. Raises _Rejected."""
    if not arguments:
        return []
    if name in _READS:
        key = _key(arguments[0])
        return [Request(key, sizes.of(key), 0.0, "get", time)]
    if name in _CHANGES:
        key = _key(arguments[0])
        return [Request(key, sizes.of(key), 0.0, "change", time)]
    match name:
        case "SET" | "SETNX" | "GETSET":
            written, ttl = _pairs(arguments[:2]), _ttl(arguments[2:], time)
        case "SETEX" | "PSETEX":
            written = _pairs([arguments[0], *arguments[2:]])
            ttl = _seconds("EX" if name == "SETEX" else "PX", arguments[1], time)
        case "MSET" | "MSETNX":
            written, ttl = _pairs(arguments), 0.0
        case "EXPIRE" | "PEXPIRE" | "EXPIREAT" | "PEXPIREAT" if len(arguments) == 2:
            key, option = _key(arguments[0]), name.replace("PEXPIRE", "PX").replace("EXPIRE", "EX")
            ttl = 0.0 if re.fullmatch(r"0|-\d+", arguments[1]) else _seconds(option, arguments[1], time)
            return [
                Request(key, None, min(max(ttl, 0), MAX_TTL_SECONDS), "expire" if ttl > 0 else "delete", time)
            ]
        case "MGET" | "PFCOUNT" | "SDIFF" | "SINTER" | "SUNION":
            return [Request(key, sizes.of(key), 0.0, "get", time) for key in map(_key, arguments)]
        case "DEL" | "UNLINK" | "GETDEL":
            return [Request(_key(argument), None, 0.0, "delete", time) for argument in arguments]
        case _:
            return []
    ttl = min(max(ttl, 0.0), MAX_TTL_SECONDS)
    return [
        Request(key, sizes.record(key, _size(value)), ttl, "set", time)
        for key, value in ((_key(key), value) for key, value in written)
    ]


def _pairs(arguments: Sequence[str]) -> list[tuple[str, str]]:
    """Groups alternating arguments into (key, value) pairs. Raises _Rejected for an odd number."""
    if len(arguments) % 2:
        raise _Rejected
    return list(zip(arguments[::2], arguments[1::2], strict=True))


def _ttl(options: Sequence[str], time: float) -> float:
    """Returns the time to live in seconds that the options of SET give; 0 if they do not."""
    ttl, given, left = 0.0, set[str](), iter(options)
    for option in map(str.upper, left):
        group = next((group for group in _SET_OPTIONS if option in group), None)
        if group is None or (given & group) - {option}:
            raise _Rejected
        given.add(option)
        if option in _EXPIRIES:
            ttl = _seconds(option, next(left, ""), time)
        elif option in _COMPARISONS and next(left, None) is None:
            raise _Rejected
    return ttl


def _seconds(option: str, number: str, time: float) -> float:
    """Converts the argument of EX, PX, EXAT or PXAT to a time to live in seconds."""
    if not _POSITIVE.fullmatch(number):
        raise _Rejected
    seconds = int(number) / (1_000 if option.startswith("P") else 1)
    return seconds - time if option.endswith("AT") else seconds


def _key(argument: str) -> str:
    if "\\" not in argument:
        return argument
    return _unescaped(argument).encode("latin-1").decode(errors="backslashreplace")


def _size(argument: str) -> int:
    return len(_unescaped(argument) if "\\" in argument else argument)


def _unescaped(argument: str) -> str:
    """Decodes MONITOR's backslash escapes. The result has one character per byte."""
    return argument.encode().decode("unicode_escape")


REDIS = LogFormat(
    "redis",
    "redis-cli MONITOR, for Redis and Valkey",
    'time [database client] "command" "key"...',
    _matches,
    by_lines(_requests),
)
