"""Random Redis commands, valid or not, whose replies do not depend on when they run.

In a template, `a|b` is a choice, `[a b]` is optional, `(a b)` occurs one to three times, and `#(a b)` is
preceded by that number. `<a b>` occurs 60 times. A word in lower case stands for one of its VALUES, and
`long` for the next of 50 members that together make a collection large. `;` separates commands.
The values avoid the differences that docs/reference/redis-commands.md lists.
"""

import re
from itertools import cycle
from random import Random

TIME_STEP_SECONDS = 10_000
"""All times to live are different multiples of this, so nothing expires and GT and LT have no ties."""

_EXPIRY = "[EX seconds] [PX ms] [EXAT date] [PXAT date_ms]"
_CONDITIONS = "[NX|XX|GT|LT] [XX|GT|LT]"
_WEIGHTS = "[WEIGHTS (score)] [AGGREGATE SUM|MIN|MAX]"
WRITES = [
    "SET string value",
    "HSET|HMSET hash (member value)",
    "LPUSH|RPUSH list (member)",
    "SADD set (member)",
    "ZADD zset (score member)",
    "ZADD lex (0 member)",
]
GROWTH = [
    "HSET hash <long value>",
    "LPUSH|RPUSH list <long|long|long|long|long|long|long|long|long|member>",
    "SADD set <long>",
    "ZADD zset [NX|GT|CH] <count long>",
    "ZADD lex <0 long>",
]
"""These make a collection large, and many other commands small again."""
ANY_OWNERS = [
    *WRITES,
    *GROWTH,
    "HDEL|HMGET hash <long>",
    "HGETDEL|HTTL hash FIELDS 60 <long>",
    "HEXPIRE hash seconds FIELDS 60 <long>",
    "LREM list integer long",
    "SREM|SMISMEMBER set <long>",
    "ZREM|ZMSCORE zset|lex <long>",
    f"SET string value [NX|XX] [IFEQ value] [GET] [KEEPTTL] {_EXPIRY}",
    "GET|GETDEL|STRLEN|INCR|DECR string",
    "SETNX|GETSET|APPEND|DELIFEQ|INCRBY|DECRBY string value",
    "SETEX string seconds value",
    "PSETEX string ms value",
    f"GETEX string [PERSIST] {_EXPIRY}",
    "MSET (string value)",
    f"MSETEX #(string value) [KEEPTTL] {_EXPIRY}",
    "GETBIT string offset",
    "SETBIT string offset 0|1|1|1|2",
    "BITCOUNT string [integer]",
    "BITCOUNT string integer integer [BIT|BYTE]",
    "BITPOS string 0|0|1|1|2 [integer]",
    "BITPOS string 0|1 integer integer [BIT|BYTE]",
    "BITFIELD|BITFIELD_RO string (GET width place) [SET width place small]",
    "BITFIELD string [OVERFLOW WRAP|SAT|FAIL] (SET|INCRBY width place small) [GET width place]",
    "BITFIELD string (OVERFLOW WRAP|SAT|FAIL SET|INCRBY width place small)",
    "GETRANGE|SUBSTR string integer integer",
    "SETRANGE string -1|0|1|7 value",
    "SET floats fraction ; INCRBYFLOAT floats fraction",
    "DEL floats ; HSET floats member fraction ; HINCRBYFLOAT floats member fraction",
    "MGET|EXISTS|TOUCH|DEL|UNLINK (key)",
    "TYPE|PERSIST|TTL|PTTL|EXPIRETIME|PEXPIRETIME key",
    "RENAME key key",
    "COPY key key [REPLACE]",
    f"EXPIRE key seconds {_CONDITIONS}",
    f"PEXPIRE key ms {_CONDITIONS}",
    f"EXPIREAT key date {_CONDITIONS}",
    f"PEXPIREAT key date_ms {_CONDITIONS}",
    "HGET|HEXISTS|HSTRLEN hash member",
    "HMGET|HDEL hash (member)",
    "HSETNX|HINCRBY hash member value",
    "HGETALL|HKEYS|HVALS|HLEN hash",
    "HRANDFIELD hash [count] [WITHVALUES]",
    "HSCAN hash 0 COUNT 0|999|9999 [MATCH pattern] [NOVALUES|NOSCORES]",
    f"HEXPIRE hash seconds {_CONDITIONS} FIELDS #(member)",
    f"HPEXPIRE hash ms {_CONDITIONS} FIELDS #(member)",
    f"HEXPIREAT hash date {_CONDITIONS} FIELDS #(member)",
    f"HPEXPIREAT hash date_ms {_CONDITIONS} FIELDS #(member)",
    "HTTL|HPTTL|HEXPIRETIME|HPEXPIRETIME|HPERSIST|HGETDEL hash FIELDS #(member)",
    f"HGETEX hash [PERSIST] {_EXPIRY} FIELDS #(member)",
    f"HSETEX hash [NX|XX] [FNX|FXX] [KEEPTTL] {_EXPIRY} FIELDS #(member value)",
    "LPUSHX|RPUSHX list (member)",
    "LPOP|RPOP|LLEN list [integer]",
    "LRANGE|LTRIM list integer integer",
    "LINDEX list integer",
    "LSET list count member",  # Small indexes: far beyond the end, Valkey 9.1.0 sets the first element.
    "LREM list integer member",
    "LINSERT list BEFORE|AFTER member member",
    "LPOS list member [RANK integer] [COUNT integer] [MAXLEN integer]",
    "SREM|SMISMEMBER set (member)",
    "SISMEMBER set member",
    "SCARD|SMEMBERS set",
    "SSCAN set 0 COUNT 0|999|9999 [MATCH pattern] [NOVALUES]",
    "SRANDMEMBER set [count]",
    "SADD popped (member) ; SPOP popped [count] ; SCARD popped ; DEL popped ; SPOP popped [count]",
    "ZADD zset [NX|XX] [GT|LT] [CH|XX] [INCR] (score member)",
    "ZINCRBY zset score member",
    "ZREM|ZMSCORE zset (member)",
    "ZSCORE|ZRANK|ZREVRANK zset member [WITHSCORE]",
    "ZPOPMIN|ZPOPMAX|ZCARD zset [integer]",
    "ZRANDMEMBER zset [count] [WITHSCORES]",
    "ZSCAN zset 0 COUNT 0|999|9999 [MATCH pattern] [NOSCORES]",
    "ZCOUNT|ZREMRANGEBYSCORE zset bound bound",
    "ZLEXCOUNT|ZREMRANGEBYLEX lex lex_bound lex_bound",
    "ZREMRANGEBYRANK zset integer integer",
    "ZRANGE|ZREVRANGE zset integer integer [REV] [WITHSCORES] [LIMIT count count]",
    "ZRANGE zset bound bound BYSCORE [REV] [WITHSCORES] [LIMIT count integer]",
    "ZRANGE lex lex_bound lex_bound BYLEX [REV] [WITHSCORES] [LIMIT count integer]",
    "ZRANGEBYSCORE|ZREVRANGEBYSCORE zset bound bound [WITHSCORES] [LIMIT count integer]",
    "ZRANGEBYLEX|ZREVRANGEBYLEX lex lex_bound lex_bound [LIMIT count integer]",
    "BLPOP|BRPOP (list) timeout",
    "BZPOPMIN|BZPOPMAX (zset) timeout",
    "BLMPOP timeout #(list) LEFT|RIGHT [COUNT integer]",
    "BZMPOP timeout #(zset) MIN|MAX [COUNT integer]",
    "PING|ECHO|UNKNOWN [pattern]",
]
ONE_OWNER = [
    "MSETNX (string value)",
    f"MSETEX #(string value) NX|XX [XX] [KEEPTTL] {_EXPIRY}",
    "BITOP AND|OR|XOR|NOT string (string)",
    "RENAMENX key key",
    "LMOVE list list LEFT|RIGHT LEFT|RIGHT",
    "RPOPLPUSH list list",
    "BLMOVE list list LEFT|RIGHT LEFT|RIGHT timeout",
    "BRPOPLPUSH list list timeout",
    "LMPOP #(list) LEFT|RIGHT [COUNT integer]",
    "SMOVE set set member",
    "SINTER|SUNION|SDIFF (set)",
    "SINTERSTORE|SUNIONSTORE|SDIFFSTORE set (set)",
    "SINTERCARD #(set) [LIMIT integer]",
    "ZMPOP #(zset) MIN|MAX [COUNT integer]",
    "ZRANGESTORE zset zset integer integer [BYSCORE] [REV] [LIMIT count integer]",
    f"ZUNION|ZINTER|ZDIFF #(zset|zset|set) {_WEIGHTS} [WITHSCORES]",
    f"ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE zset #(zset|zset|set) {_WEIGHTS}",
    "ZINTERCARD #(zset|zset|set) [LIMIT integer]",
]
OUTSIDE_MULTI = ["KEYS pattern", "DBSIZE|EXEC|DISCARD|UNWATCH"]

_EXTREMES = [b"%d" % (2**63 - 1), b"%d" % -(2**63), b"%d" % 2**63, b"007", b"+1", b"", b" 1", b"1.5"]
_SCORES = b"0 1 1 2 2 3 -1 1.5 .1 0.2 1e3 1e17 1e22 1.234e-4 1e-5 1e308 inf +inf -inf nan 1e400 1_0".split()
_MEMBERS = [b"a", b"a", b"a", b"b", b"b", b"ab", b"1", b"", b"\0", "é".encode(), b"\xff", b"a\xff", b"\r\n"]
VALUES = {
    "value": [b"0", b"1", b"1", b"5", b"-3", b"12", b"text", b"\xf5\0\r\n", b"long" * 40, *_EXTREMES],
    "member": _MEMBERS,
    "integer": b"0 0 0 1 1 2 3 50 -1 -1 -1 -2 -3 -50".split() * 4 + _EXTREMES,
    "offset": b"0 1 2 7 8 9 23 100 2000 -1 4294967296 #1".split(),
    "place": b"0 0 1 5 8 13 100 #0 #1 #3".split() * 3 + [b"-1", b"#", b"4294967296"],
    "width": b"i1 u1 u2 i5 i8 u8 u13 i32 u63 i64".split() * 3 + [b"u64", b"i0", b"U8", b""],
    "small": [b"%d" % number for number in (0, 1, 3, -1, -4, 127, 128, -129, 255, 2**40, 2**62, -(2**62))],
    "count": b"0 1 2 50 -1 -4".split(),
    "timeout": b"0.001 1e-9 .002".split() * 4 + b"-1 1e30 inf nan".split(),
    "fraction": [*b"0 -0 1 -1 0.5 -2.25 +3 1e3 5. .125 007 inf -inf nan x".split(), b"", b" 1"],
    "score": [*_SCORES, b""],
    "bound": [bracket + score for bracket in (b"", b"(") for score in [*_SCORES, b"-inf", b""]],
    "lex_bound": [b"-", b"+"] * 6 + [bracket + member for bracket in (b"[", b"(") for member in _MEMBERS],
    "pattern": [b"*", b"a*", b"?", b"??", b"*[^a-s]", b"*\xff", b"\xc3*", b"\\a", b"*s*t*", b"[a", b""],
}
READS = {
    "string": "GET %b",
    "hash": "HGETALL %b",
    "list": "LRANGE %b 0 -1",
    "set": "SMEMBERS %b",
    "zset": "ZRANGE %b 0 -1 WITHSCORES",
}
"""For each type of key, the command that reads all of it."""
_LONG_MEMBERS = [(b"%d" % number).ljust(1_000, b"x") for number in range(50)]
_SUFFIXES = [b"", b"\xff"]
_SPECIAL_KEYS = ("lex", "floats", "popped")
_TOKEN = re.compile(r"\[(.*?)\]|(#?)\((.*?)\)|<(.*?)>|(\S+)")

Args = list[bytes]


class RandomCommands:
    def __init__(self, seed: int, tag: bytes, now: int, *, is_colocated: bool = False) -> None:
        """All keys begin with `tag`: a hash tag, or nothing. `now` is in seconds since 1970."""
        self._random = Random(seed)
        self._tag = tag
        self._has_one_owner = is_colocated or bool(tag)
        self._now = now
        self._steps = iter(self._random.sample(range(1, 30_000), 2_000))
        self._long = cycle(_LONG_MEMBERS)
        self._templates = WRITES * 3 + GROWTH + ANY_OWNERS + (ONE_OWNER if self._has_one_owner else [])

    def sequence(self, length: int) -> list[Args]:
        """Returns at least `length` commands, and then those that read every key."""
        commands: list[Args] = []
        while len(commands) < length:
            if self._has_one_owner and self._random.random() < 0.05:
                commands += self._transaction()
            elif self._has_one_owner and self._random.random() < 0.05:
                commands += map(self._in_script, self._one_of(self._templates))
            else:
                commands += self._one_of(self._templates + OUTSIDE_MULTI)
        keys = [self._tag + kind.encode() + suffix for kind in READS for suffix in _SUFFIXES]
        return commands + [
            (read.encode() % key).split() for key in keys for read in [*READS.values(), "TTL %b"]
        ]

    def _in_script(self, args: Args) -> Args:
        """Declares no keys in a colocated database."""
        keys = [arg for arg in args if self._tag and arg.startswith(self._tag)]
        has_doubles = args[0].upper().startswith((b"Z", b"BZ"))
        version = 2 if has_doubles else self._random.choice([2, 3])
        script = b"redis.setresp(%d) return redis.pcall(unpack(ARGV))" % version
        return [b"EVAL", script, b"%d" % len(keys), *keys, *args]

    def _transaction(self) -> list[Args]:
        watch = self._one_of(["UNWATCH", "WATCH (string) ; SET|SETNX|APPEND|DELIFEQ string value"])
        queued = [args for _ in range(self._random.randrange(6)) for args in self._one_of(self._templates)]
        return [*watch, [b"MULTI"], *queued, self._expand("EXEC|EXEC|EXEC|DISCARD")]

    def _one_of(self, templates: list[str]) -> list[Args]:
        commands = [self._expand(part) for part in self._random.choice(templates).split(";")]
        if len(commands) == 1 and self._random.random() < 0.1:
            [args] = commands
            at, wrong = self._random.randint(1, len(args)), self._tag + b"wrong"
            # Without its COUNT, a scan of Valkey's would end at a random place.
            is_cut = at == 1 or (self._random.random() < 0.5 and not args[0].upper().endswith(b"SCAN"))
            return [args[:at] if is_cut else [*args[:at], wrong, *args[at + 1 :]]]
        return commands

    def _expand(self, template: str) -> Args:
        random, args = self._random, Args()
        for optional, counted, repeated, many, word in _TOKEN.findall(template):
            if word:
                args.append(self._word(random.choice(word.split("|"))))
            elif many:
                args += self._expand(f"{many} " * 60)
            elif repeated:
                count = random.randint(1, 3)
                args += [b"%d" % random.choice([count] * 30 + [0, -1, 99])] if counted else []
                args += self._expand(f"{repeated} " * count)
            elif random.random() < 1 / (1 + template.count("[")):
                args += self._expand(optional)
        return args

    def _word(self, word: str) -> bytes:
        random = self._random
        if word in VALUES:
            return random.choice(VALUES[word])
        if word == "long":
            return next(self._long)
        if word in _SPECIAL_KEYS:
            return self._tag + word.encode()
        if word == "key" or word in READS:
            kind = random.choice(list(READS)) if word == "key" or random.random() < 0.05 else word
            return self._tag + kind.encode() + random.choice(_SUFFIXES)
        if word in ("seconds", "ms", "date", "date_ms"):
            seconds = next(self._steps) * TIME_STEP_SECONDS + (self._now if "date" in word else 0)
            unusual = [0, -1, -(2**63), 1 if "date" in word else 2**63 - 1]
            return b"%d" % random.choice([seconds * (1_000 if "ms" in word else 1)] * 16 + unusual)
        return random.choice([word, word.lower()]).encode()
