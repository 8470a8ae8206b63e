"""Tells the errors that Redis would not have given from those that it gives too.

A reply may come from another node, already encoded, so its text is all that there is to go by. Every error is
a refusal unless it is listed here as Redis's own: a new limit is counted without further code. The comparison
with Valkey fails if one of Redis's errors is missing.
"""

import re
from typing import Final

from cacheservice.status import NO_REMEDY

OTHER: Final = "other"
"""Stands for all commands whose names are not known."""
TO_DO: Final = ". To do: "
"""Separates the error in an advice from its remedy, if the error does not say that itself."""
KEYSPACE_EVENTS: Final = (
    "keyspace_events",
    f"There are no keyspace events{TO_DO}"
    "switch the program's use of keyspace events off, or keep it on Redis",
)
"""The reason and advice for switching them on, and for a subscription, which is confirmed as in Redis."""
_MAX_ADVICE_CHARACTERS: Final = 400

_AS_IN_REDIS: Final = re.compile(
    r"(WRONGTYPE|NOAUTH|WRONGPASS|NOPERM|NOPROTO|NOSCRIPT|NOTBUSY|BUSYKEY|LOADING|UNBLOCKED) "
    r"|EXECABORT Transaction discarded because of previous errors"
    r"|ERR ("
    r"[Ss]yntax error|[Ww]rong number of arg|no such key|invalid |Invalid |Unrecognized option"
    r"|Unsupported option|Unknown client type|Protocol version|Protocol error: (?!.*command is too large)"
    r"|(hash |weight )?value is (not|NaN)|value is out of range(?!, count must)|(DB )?index (is )?out of"
    r"|(bit offset|bit|offset|timeout) is (not|out of range|negative)|min or max|resulting score"
    r"|(increment|decrement)[\w ]* would|[\w ]+ can't be (negative|zero|greater)|num\w+ should|count should"
    r"|at least 1 input key|source and destination|.* (are not compatible|option can only be used in)"
    r"|INCR option|ENX flag|The bit argument|BITOP NOT|BITFIELD_RO only|\w+ without MULTI"
    r"|Command '(multi|watch)' not allowed|Can't execute|max number of clients|.* cannot contain spaces"
    r"|PREFIX option|Prefix '|You can't (specify|switch)|CLIENT CACHING|SCRIPT FLUSH only"
    r"|Error compiling script|Unexpected (engine|flag)|Please specify|This Redis command is not allowed"
    r"|Key should be of string type|must be exactly 16 hex"
    r"|Write commands are not allowed|The command has no key arguments"
    r")"
)
_FAILURE: Final = re.compile(r"ERR (the node is stopping|.* \([A-Z_]+\)$)", re.DOTALL)
"""An outage, which has alerts of its own. `database.error_reply` appends its reason."""
_RAISED_BY_SCRIPT: Final = re.compile(r" script: [0-9a-f]{40}(, on @user_script:\d+\.)?$")
_MISSING_IN_LUA: Final = re.compile(r"nonexistent global variable '(cmsgpack|coroutine|loadstring)'")
_UNKNOWN: Final = re.compile(r"ERR [Uu]nknown (sub)?command")
_QUOTED: Final = re.compile(r"""(?<!\w)('(\\.|[^'\\])*'|"[^"']*'(\\.|[^"\\])*")""")
"""A key as `format_key` shows it."""
_DATABASE: Final = re.compile(r"""(?:, got ['"]|\[namespaces\.")@db(\d\d?)\b""")
"""The database that a CROSSSLOT error names, or that of its first key. Keys of database 0 have no prefix."""

_REASONS: Final = [
    (
        "cross_slot",
        re.compile(r"^CROSSSLOT"),
        'set colocate = true in [namespaces."@db{}"] on every node, or give the keys one hash tag',
    ),
    ("scripts_disabled", re.compile(r"redis_scripts"), "set redis_scripts = true on every node"),
    ("key_size", re.compile(r"(key|field|channel) must be (at most|1 to) \d"), "use a hash of a long name"),
    ("value_size", re.compile(r"max_value_bytes"), "raise max_value_bytes"),
    (
        "message_size",
        re.compile(r"max_message_bytes|command is too large"),
        "raise max_message_bytes, or send less",
    ),
    (
        "collection_size",
        re.compile(r"at once, more than|too large for DUMP"),
        "use fewer elements in each command",
    ),
    ("memory", re.compile(r"does not fit in the max_memory"), "raise the application's max_memory"),
    ("memory", re.compile(r"^OOM|does not fit in a store"), "raise max_memory, or the namespace's share"),
    ("regions", re.compile(r'regions = "local"'), 'set regions = "local" for the namespace'),
    ("unsupported", re.compile(r"not supported|not allowed|DUMP payload"), NO_REMEDY),
    ("limit", re.compile(r"would divide it"), "send SELECT, KEYS and the like outside MULTI"),
    ("limit", re.compile(r"CPU time|not enough memory"), "let each script or transaction do less at a time"),
]
"""Each reason, the errors that have it, and the remedy. The first match applies, or else "limit"."""

_MISSING_COMMANDS: Final = frozenset(
    """acl bgrewriteaof bgsave debug fcall fcall_ro function geoadd geodist geohash geopos
    georadius georadiusbymember geosearch geosearchstore lastsave lcs migrate monitor move object pfadd
    pfcount pfmerge psync replconf replicaof save shutdown slaveof sort sort_ro swapdb sync wait waitaof xack
    xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim
    client|kill client|no-evict client|no-touch client|pause client|reply client|unblock client|unpause
    config|resetstat config|rewrite config|set memory|doctor memory|purge memory|stats
    pubsub|shardchannels pubsub|shardnumsub script|debug slowlog|reset""".split()  # noqa: SIM905
)
"""Commands of Redis that are counted under their names even if the table lacks them."""
_MODULES: Final = ("bf", "cf", "cms", "ft", "json", "tdigest", "topk", "ts")
_PROBES: Final = frozenset(
    """asking cluster sentinel client|capa client|maint_notifications command|docs commandlog
    delex latency|histogram""".split()  # noqa: SIM905
)
"""What clients and exporters send to learn about a server. They expect that it may be unknown."""
_REDISSON_PROBE: Final = [b"2", b"test1", b"test2"]
"""The keys of the script by which Redisson finds out whether it needs hash tags."""


def refusal_of(args: list[bytes], text: str) -> tuple[str, str] | None:
    """Returns the reason and advice if the error `text` of a command is a refusal. The advice has no keys."""
    if args[2:6] == _REDISSON_PROBE and args[0].lower() == b"eval":
        return None
    if _RAISED_BY_SCRIPT.search(text):  # The program's own text, or the error of a command that it called.
        if missing := _MISSING_IN_LUA.search(text):
            return "unsupported", f"Scripts have no {missing[1]}{TO_DO}{NO_REMEDY}"
        if not text.startswith("ERR not enough memory script: "):
            return None
    if _UNKNOWN.match(text):
        if not _PROBES.isdisjoint(_names(args)):
            return None
        if _names(args)[1] == "config|set" and any(
            value and name.lower() == b"notify-keyspace-events"
            for name, value in zip(args[2::2], args[3::2], strict=False)
        ):
            return KEYSPACE_EVENTS
        return "unknown_command", f"There is no such command, nor a setting for it{TO_DO}{NO_REMEDY}"
    if _AS_IN_REDIS.match(text) or _FAILURE.match(text):
        return None
    if "scripts are disabled" in text:  # Another node quotes the error.
        text = "ERR scripts are disabled (redis_scripts)"
    shown = _QUOTED.sub("...", text).encode(errors="replace").decode()
    error = shown[:_MAX_ADVICE_CHARACTERS].removeprefix("ERR ")
    for reason, pattern, remedy in _REASONS:
        if pattern.search(shown):
            database = _DATABASE.search(text)
            return reason, f"{error}{TO_DO}{remedy.format(database[1] if database else 0)}"
    return "limit", f"{error}{TO_DO}change the call as the node's log says, or keep this program on Redis"


def label_of(args: list[bytes], is_known: bool) -> str:
    """Returns a command's name from a fixed set. `is_known` says that the node has a command of that name."""
    name, with_subcommand = _names(args)
    if with_subcommand in _MISSING_COMMANDS:
        return with_subcommand
    if is_known or name in _MISSING_COMMANDS:
        return name
    module, dot, _ = name.partition(".")
    return f"{module}.*" if dot and module in _MODULES else OTHER


def _names(args: list[bytes]) -> list[str]:
    words = [arg[:32].lower().decode("latin-1") for arg in args[:2]] or [""]
    return [words[0], "|".join(words)]
