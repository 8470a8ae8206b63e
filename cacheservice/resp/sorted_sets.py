"""Commands for sorted sets."""

import re
from math import isinf, isnan
from typing import Final

from mypy_extensions import mypyc_attr

from cacheservice.keys import unescape
from cacheservice.limits import MAX_EDITED_ELEMENTS
from cacheservice.node.collections.sorted_sets import Scored, ScoreRange, SortedSetView
from cacheservice.resp import slices
from cacheservice.resp.combining import COMBINES, Operand, by_size, difference, intersection, store, union
from cacheservice.resp.database import Database
from cacheservice.resp.keys import ONE_TAG
from cacheservice.resp.members import (
    NOT_POSITIVE,
    SAMPLES,
    SCANS,
    Scan,
    at_least,
    cardinality_limit,
    check_cursor,
    counted_keys,
    every_other,
    has_flag,
    multi_pop_options,
    random_rows,
    read_sample,
    rows_between,
    sample_options,
    sought,
    sought_slice,
    storable_slice,
)
from cacheservice.resp.protocol import NULL_ARRAY, Error, Pairs, Reply, format_double
from cacheservice.resp.rows import MEMBERS_AND_SCORES, RANKED_MEMBERS, check_rows, copied_rows, is_long
from cacheservice.resp.table import FIRST, SYNTAX, command, integer, short_number, wrong_arity

_SCORE: Final = re.compile(rb"[-+]?(?:(\d++\.?\d*+|\.\d++)(?:e[-+]?\d++)?|inf|infinity)", re.IGNORECASE)
_ADD_FLAGS: Final = frozenset([b"nx", b"xx", b"gt", b"lt", b"ch", b"incr"])
_AGGREGATES: Final = [b"sum", b"min", b"max"]
_BY_SCORE: Final = b"byscore"
_BY_LEX: Final = b"bylex"
_AFTER_ALL: Final = b"\xff"
"""Sorts after every stored member, since those are UTF-8."""
_NEGATIVE_ZERO: Final = "A score of -0 becomes 0."


def _open(db: Database, name: bytes) -> SortedSetView:
    return db.collection(name).as_sorted_set()


def parse_score(arg: bytes, error: str = "ERR value is not a valid float") -> float:
    """Parses a double. Refuses NaN, and digits that overflow or underflow."""
    if (number := short_number(arg)) >= 0:
        return float(number)
    parts = _SCORE.fullmatch(arg)
    if parts is None:
        raise Error(error)
    score = float(arg)
    if (isinf(score) or not score) and (parts[1] or b"").strip(b"0."):
        raise Error(error)
    return score


def _flat(scored: Scored) -> list[Reply]:
    flat: list[Reply] = []
    for at, member in enumerate(scored[0]):
        flat.append(unescape(member))
        flat.append(scored[1][at])
    return flat


def _reply(scored: Scored, with_scores: bool) -> Reply:
    return Pairs(_flat(scored)) if with_scores else [unescape(member) for member in scored[0]]


@command("zadd", -4, reads=FIRST, writes=FIRST, differences=_NEGATIVE_ZERO)
@command("zincrby", 4, reads=FIRST, writes=FIRST, differences=_NEGATIVE_ZERO)
def zadd(db: Database, args: list[bytes]) -> Reply:
    flags, pairs = _add_flags(args)
    _check_add(flags, pairs)
    if b"incr" in flags:
        db.check_counter(args[1])
    scores = [parse_score(score) for score in every_other(pairs, 0)]
    found, members = _open(db, args[1]), storable_slice(db, args[1], every_other(pairs, 1))
    if not flags:  # Nothing depends on the old scores, which would take a lookup each.
        edit, added, _ = found.add({member: scores[at] for at, member in enumerate(members)})
        db.edit(args[1], edit)
        return added
    written, count = _apply_add_flags(flags, members, scores, found.scores_of(members))
    db.edit(args[1], found.add(written)[0])
    return written.get(members[0]) if b"incr" in flags else count


def _apply_add_flags(
    flags: set[bytes], members: list[bytes], scores: list[float], old_scores: list[float | None]
) -> tuple[dict[bytes, float], int]:
    """Returns the scores that ZADD writes, and the number of members that it adds, or with CH changes."""
    written: dict[bytes, float] = {}
    count = 0
    for at, member in enumerate(members):
        given, old = scores[at], written.get(member, old_scores[at])
        if (b"xx" if old is None else b"nx") in flags:
            continue
        score = given + (old or 0.0) if b"incr" in flags else given
        if isnan(score):
            raise Error("ERR resulting score is not a number (NaN)")
        if old is not None and ((b"gt" in flags and score <= old) or (b"lt" in flags and score >= old)):
            continue
        written[member] = score
        if old is None or (b"ch" in flags and score != old):
            count += 1
    return written, count


def _add_flags(args: list[bytes]) -> tuple[set[bytes], list[bytes]]:
    """Splits the arguments of ZADD or ZINCRBY into the flags, and scores and members in turns."""
    flags: set[bytes] = {b"incr"} if args[0] == b"zincrby" else set()
    at = 2
    while at < len(args) and args[at].lower() in _ADD_FLAGS:
        flags.add(args[at].lower())
        at += 1
    return flags, args[at:]


def _check_add(flags: set[bytes], pairs: list[bytes]) -> None:
    if not pairs or len(pairs) % 2:
        raise Error(SYNTAX)
    if b"nx" in flags and b"xx" in flags:
        raise Error("ERR XX and NX options at the same time are not compatible")
    if len(flags) > 1 and len(flags & {b"nx", b"gt", b"lt"}) > 1:
        raise Error("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"incr" in flags and len(pairs) > 2:
        raise Error("ERR INCR option supports a single increment-element pair")


@command("zrem", -3, reads=FIRST, writes=FIRST)
def zrem(db: Database, args: list[bytes]) -> Reply:
    edit, removed = _open(db, args[1]).remove(sought_slice(db, args[1], args[2:]))
    db.edit(args[1], edit)
    return removed


@command("zcard", 2, reads=FIRST)
def zcard(db: Database, args: list[bytes]) -> Reply:
    return _open(db, args[1]).size


@command("zscore", 3, reads=FIRST)
@command("zmscore", -3, reads=FIRST)
def zscore(db: Database, args: list[bytes]) -> Reply:
    scores = _open(db, args[1]).scores_of(sought_slice(db, args[1], args[2:]))
    return scores[0] if args[0] == b"zscore" else scores


@command("zrank", -3, reads=FIRST)
@command("zrevrank", -3, reads=FIRST)
def zrank(db: Database, args: list[bytes]) -> Reply:
    if len(args) > 4:
        raise wrong_arity(args[0].decode())
    with_score, found = has_flag(args[3:], b"withscore"), _open(db, args[1])
    [row] = found.ranks_of([sought(args[2])])
    if row is None:
        return NULL_ARRAY if with_score else None
    rank = row if args[0] == b"zrank" else found.size - 1 - row
    reply: list[Reply] = [rank, found.score_at(row)]
    return reply if with_score else rank


@command("zscan", -3, reads=FIRST, differences=SCANS)
def zscan(db: Database, args: list[bytes]) -> Reply:
    check_cursor(args[2])
    found = _open(db, args[1])
    if not found.size:
        return [b"0", []]
    scan = Scan(db, args)
    members, scores = found.page(scan.after, scan.count + 1) if scan.is_paged else found.by_rank()
    flat: list[bytes] = []
    for at in range(min(scan.count, len(members))):
        member = unescape(members[at])
        if scan.pattern.matches(member):
            flat += [member, format_double(scores[at])] if scan.paired else [member]
    return scan.reply(members[-2] if len(members) > scan.count else b"", flat)


@command("zrandmember", -2, reads=FIRST, differences=SAMPLES)
def zrandmember(db: Database, args: list[bytes]) -> Reply:
    count, with_scores = sample_options(args, b"withscores")
    found = _open(db, args[1])
    rows = random_rows(db, found.size, count)
    flat = read_sample(db, rows, lambda row: _flat(found.by_rank(row, row + 1))[: 2 if with_scores else 1])
    if args[2:]:
        return Pairs(flat) if with_scores else flat
    return flat[0] if flat else None


def take(db: Database, name: bytes, lowest: bool, count: int) -> list[Reply]:
    found = _open(db, name)
    db.edit(name, found.remove_ranks(0, count, descending=not lowest)[0])
    return _flat(found.by_rank(0, count, descending=not lowest))


@command("zpopmin", -2, reads=FIRST, writes=FIRST)
@command("zpopmax", -2, reads=FIRST, writes=FIRST)
def zpop(db: Database, args: list[bytes]) -> Reply:
    if len(args) > 3:
        raise Error(SYNTAX)
    count = at_least(0, args[2], NOT_POSITIVE) if args[2:] else 1
    stored, lowest = db.collection(args[1]), args[0] == b"zpopmin"
    if count > 1:
        size = stored.as_sorted_set().size
        count = min(count, size)
        if stored.large is not None:
            start = 0 if lowest else size - count
            check_rows(db, stored, MEMBERS_AND_SCORES, start, start + count)
    flat = take(db, args[1], lowest, db.first_slice(args[1], count))
    return Pairs(flat) if args[2:] else flat


@command("zmpop", -4, reads=counted_keys, writes=counted_keys, differences=ONE_TAG)
def zmpop(db: Database, args: list[bytes]) -> Reply:
    lowest, count = multi_pop_options(args, b"min", b"max")
    for name in counted_keys(args):
        if flat := take(db, name, lowest, count):
            return [name, [flat[at : at + 2] for at in range(0, len(flat), 2)]]
    return NULL_ARRAY


def _select(db: Database, name: bytes, by: bytes, low: bytes, high: bytes) -> tuple[SortedSetView, int, int]:
    """Opens a sorted set, and returns the ranks [start, stop) between two scores, members or ranks."""
    if by == _BY_SCORE:
        scores = ScoreRange(_score_bound(low), _score_bound(high), low[:1] == b"(", high[:1] == b"(")
        found = _open(db, name)
        rows = found.ranks_between(scores)
        return found, rows.start, rows.stop
    if by == _BY_LEX:
        low, high = _member_bound(low, b"("), _member_bound(high, b"[")
        found = _open(db, name)
        start = found.count_before(low)
        return found, start, max(start, found.count_before(high))
    first, last, found = integer(low), integer(high), _open(db, name)
    start, stop = rows_between(first, last, found.size)
    return found, start, stop


def _score_bound(arg: bytes) -> float:
    number = arg.removeprefix(b"(") or b"0"
    if not _SCORE.fullmatch(number):
        raise Error("ERR min or max is not a float")
    return float(number)


def _member_bound(arg: bytes, after: bytes) -> bytes:
    """Returns the least string beyond a bound. With the bracket `after`, that is its member's successor."""
    if arg in (b"-", b"+"):
        return b"" if arg == b"-" else _AFTER_ALL
    if arg[:1] not in (b"(", b"["):
        raise Error("ERR min or max not valid string range item")
    return sought(arg[1:]) + (b"\0" if arg[:1] == after else b"")


@command("zcount", 4, reads=FIRST)
@command("zlexcount", 4, reads=FIRST)
def zcount(db: Database, args: list[bytes]) -> Reply:
    by = _BY_SCORE if args[0] == b"zcount" else _BY_LEX
    _, start, stop = _select(db, args[1], by, args[2], args[3])
    return stop - start


@command("zremrangebyrank", 4, reads=FIRST, writes=FIRST)
@command("zremrangebyscore", 4, reads=FIRST, writes=FIRST)
@command("zremrangebylex", 4, reads=FIRST, writes=FIRST)
def zremrange(db: Database, args: list[bytes]) -> Reply:
    found, start, stop = _select(db, args[1], args[0].removeprefix(b"zremrange"), args[2], args[3])
    if found.size - (stop - start) >= min(stop - start, MAX_EDITED_ELEMENTS):  # Else the rest is listed anew.
        stop = start + db.first_slice(args[1], stop - start)
    db.edit(args[1], found.remove_ranks(start, stop)[0])
    return stop - start


@mypyc_attr(acyclic=True, free_list_len=1)
class _RangeQuery:
    """The options of ZRANGE, ZRANGESTORE, or an older command whose name implies some of them."""

    def __init__(self, name: bytes, options: list[bytes]) -> None:
        is_general = name in (b"zrange", b"zrangestore")
        self.by = b"" if is_general else name.partition(b"range")[2]
        self.reverse = name.startswith(b"zrev")
        self.with_scores = False
        self.offset, self.limit = 0, -1
        at = 0
        while at < len(options):
            option = options[at].lower()
            if option == b"withscores" and name != b"zrangestore":
                self.with_scores = True
            elif option == b"limit" and at + 2 < len(options):
                self.offset, self.limit = integer(options[at + 1]), integer(options[at + 2])
                at += 2
            elif is_general and option == b"rev" and not self.reverse:
                self.reverse = True
            elif is_general and option in (_BY_SCORE, _BY_LEX) and not self.by:
                self.by = option
            else:
                raise Error(SYNTAX)
            at += 1
        if self.limit != -1 and not self.by:
            raise Error(f"{SYNTAX}, LIMIT is only supported in combination with either BYSCORE or BYLEX")
        if self.with_scores and self.by == _BY_LEX:
            raise Error(f"{SYNTAX}, WITHSCORES not supported in combination with BYLEX")

    def select(self, db: Database, name: bytes, first: bytes, last: bytes) -> tuple[SortedSetView, int, int]:
        """Opens the sorted set, and returns the ranks [start, stop) in the direction of the query."""
        if self.by and self.reverse:
            found, low, high = _select(db, name, self.by, last, first)
            start, stop = found.size - high, found.size - low
        else:
            found, start, stop = _select(db, name, self.by, first, last)
        if self.by:
            start = stop if self.offset < 0 else min(stop, start + self.offset)
            stop = stop if self.limit < 0 else min(stop, start + self.limit)
        return found, start, stop


@command("zrange", -4, reads=FIRST)
@command("zrevrange", -4, reads=FIRST)
@command("zrangebyscore", -4, reads=FIRST)
@command("zrevrangebyscore", -4, reads=FIRST)
@command("zrangebylex", -4, reads=FIRST)
@command("zrevrangebylex", -4, reads=FIRST)
def zrange(db: Database, args: list[bytes]) -> Reply:
    query = _RangeQuery(args[0], args[4:])
    found, start, stop = query.select(db, args[1], args[2], args[3])
    if stop - start > slices.SLICE_ELEMENTS and is_long(db, stored := db.collection(args[1]), stop - start):
        if query.reverse:
            start, stop = found.size - stop, found.size - start
        columns = MEMBERS_AND_SCORES if query.with_scores else RANKED_MEMBERS
        return copied_rows(db, stored, columns, start, stop, query.reverse)
    return _reply(found.by_rank(start, stop, descending=query.reverse), query.with_scores)


@command("zrangestore", -5, reads=slice(2, 3), writes=FIRST, differences=ONE_TAG)
def zrangestore(db: Database, args: list[bytes]) -> Reply:
    query = _RangeQuery(args[0], args[5:])
    found, start, stop = query.select(db, args[2], args[3], args[4])
    db.check_time()
    members, scores = found.by_rank(start, stop, descending=query.reverse)
    return store(db, args[1], dict(zip(members, scores, strict=True)), True)


def _inputs(db: Database, name: bytes, args: list[bytes]) -> list[Operand]:
    """Opens the `counted_keys` of command `name`."""
    if integer(args[1]) < 1:
        raise Error(f"ERR at least 1 input key is needed for '{name.decode()}' command")
    keys = counted_keys(args)
    if not keys:
        raise Error(SYNTAX)
    return [Operand(db, key, True) for key in keys]


def _combined(db: Database, name: bytes, args: list[bytes]) -> tuple[dict[bytes, float], bool]:
    """Returns the union, intersection or difference of the keys, and whether WITHSCORES is given."""
    inputs, is_difference = _inputs(db, name, args), name.startswith(b"zdiff")
    weights, aggregate, with_scores = [1.0] * len(inputs), b"sum", False
    at = 2 + len(inputs)
    while at < len(args):
        option = args[at].lower()
        at += 1
        if option == b"weights" and not is_difference and at + len(inputs) <= len(args):
            weights = [
                parse_score(arg, "ERR weight value is not a float") for arg in args[at : at + len(inputs)]
            ]
            at += len(inputs)
        elif (
            option == b"aggregate"
            and not is_difference
            and at < len(args)
            and args[at].lower() in _AGGREGATES
        ):
            aggregate = args[at].lower()
            at += 1
        elif option == b"withscores" and not name.endswith(b"store"):
            with_scores = True
        else:
            raise Error(SYNTAX)
    if is_difference:
        return difference(db, inputs), with_scores
    is_union = name.startswith(b"zunion")
    scores = union(db, inputs) if is_union else intersection(db, inputs)
    weighted = [(scores[index], weights[index]) for index in by_size(inputs)]
    return _aggregated(db, weighted, aggregate, is_union), with_scores


def _aggregated(
    db: Database, weighted: list[tuple[dict[bytes, float], float]], aggregate: bytes, is_union: bool
) -> dict[bytes, float]:
    """Combines scores as Redis does: the smallest input first, which decides the rounding; NaN becomes 0."""
    totals: dict[bytes, float] = {}
    for scores, weight in weighted:
        for member, score in scores.items():
            total, new = totals.get(member), score * weight
            if is_union and isnan(new):
                new = 0.0
            if total is not None:
                if aggregate == b"sum":
                    new += total
                elif not (new < total if aggregate == b"min" else new > total):
                    new = total
            totals[member] = 0.0 if isnan(new) else new
        db.check_time()
    return totals


@command("zunion", -3, reads=counted_keys, differences=COMBINES)
@command("zinter", -3, reads=counted_keys, differences=COMBINES)
@command("zdiff", -3, reads=counted_keys, differences=COMBINES)
def combine(db: Database, args: list[bytes]) -> Reply:
    scores, with_scores = _combined(db, args[0], args)
    rows = sorted([(score, member) for member, score in scores.items()])
    db.check_time()
    return _reply(([member for _, member in rows], [row[0] for row in rows]), with_scores)


def _stored_inputs(args: list[bytes]) -> list[bytes]:
    return counted_keys(args[1:])


@command("zunionstore", -4, reads=_stored_inputs, writes=FIRST, differences=COMBINES)
@command("zinterstore", -4, reads=_stored_inputs, writes=FIRST, differences=COMBINES)
@command("zdiffstore", -4, reads=_stored_inputs, writes=FIRST, differences=COMBINES)
def combine_and_store(db: Database, args: list[bytes]) -> Reply:
    return store(db, args[1], _combined(db, args[0], args[1:])[0], True)


@command("zintercard", -3, reads=counted_keys, differences=COMBINES)
def zintercard(db: Database, args: list[bytes]) -> Reply:
    inputs = _inputs(db, args[0], args)
    limit = cardinality_limit(args[2 + len(inputs) :])
    return min(limit, len(intersection(db, inputs, limit)[0]))
