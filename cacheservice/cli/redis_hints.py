"""Hints for people who type what they know from redis-cli."""

import re
import shlex

_EQUIVALENTS = {
    "del unlink": "delete KEY",
    "keys": "scan PREFIX",
    "exists type ttl pttl strlen object": "inspect KEY",
    "mget hget hmget hgetall hkeys lrange smembers zrange zrevrange": "get KEY",
    "mset": "set KEY VALUE",
    "setex psetex": "set KEY VALUE --ttl 60",
    "setnx": "set KEY VALUE --if-absent",
    "expire pexpire": "touch KEY 60",
    "persist": "touch KEY --persist",
    "incrby": "incr KEY 5",
    "decr decrby": "incr KEY -- -1",
    "flushall flushdb": "flush --cluster-id ID",
    "info dbsize slowlog": "stats",
    "monitor": "watch",
    "save bgsave": "snapshot",
    "config": "serve --help",
    "help": "--help",
}
_CLIENT_ONLY = "hset hdel hincrby lpush rpush lpop rpop sadd srem zadd zincrby zrem publish subscribe"
_SET_OPTIONS = {"ex": "--ttl 60", "px": "--ttl 500ms", "nx": "--if-absent", "xx": "--if-present"}


def command_hint(name: str) -> str:
    """Returns the replacement for a Redis command; "" for other names."""
    if name.lower() in _CLIENT_ONLY.split():
        return "Use a client library for it: see docs/guides/replacing-redis.md."
    usage = next((usage for names, usage in _EQUIVALENTS.items() if name.lower() in names.split()), "")
    return usage and f"Use `cacheservice {usage}`."


def usage_hint(command: str, arguments: list[str]) -> str:
    """Returns advice for a command whose arguments were refused, such as `set k v EX 60`; "" if none."""
    if {"-p", "--port", "--bind"} & set(arguments) and command != "cluster":
        return f"Use {'--listen' if command == 'serve' else '--target'} HOST:PORT for the address."
    if command == "incr" and "--" not in arguments and any(re.fullmatch(r"-\d+", word) for word in arguments):
        return "Put -- before a negative amount: `cacheservice incr KEY -- -5`."
    options = [word for word in arguments[2:] if command == "set" and word.lower() in _SET_OPTIONS]
    flags = " and ".join(f"{_SET_OPTIONS[word.lower()]} for {word}" for word in options)
    return flags and f"Use {flags}."


def pattern_hint(text: str, command: str, for_all: str = "") -> str:
    """Explains that `text` is taken literally; "" unless it looks like a glob pattern.

    `command` takes a prefix. `for_all` is the command for all keys, if that is another one.
    """
    if "*" not in text:
        return ""
    prefix = text.rstrip("*")
    if re.search(r"[*?\[]", prefix):
        # The part before the first wildcard matches more keys, which must not be deleted.
        advice = "filter the output of `cacheservice scan` with grep"
    else:
        usage = f"{command} {shlex.quote(prefix)}" if prefix else for_all or command
        advice = f"try `cacheservice {usage}`"
    return f"* is not a wildcard here; {advice}"
