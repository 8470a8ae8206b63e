"""Decodes CollectionService requests into operations.

Each operation carries a function, which the key's primary calls with the stored collection. It returns the
response, with the edit for a write or the response's size for a read.

A write that adds elements leaves them in its request until it runs. A copy would last until the commit.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from google.protobuf.message_factory import GetMessageClass

from cacheservice.driver.v1 import driver_pb2
from cacheservice.driver.v1.driver_pb2 import KeyOperation
from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.limits import BULK_BYTES, DEFAULT_POP_BYTES, MAX_BATCH, MAX_MEMBER_BYTES, MAX_POP_BYTES
from cacheservice.node.batches.response_size import too_large
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.hashes import NEVER, ExpiringValue
from cacheservice.node.collections.sorted_sets import AddRule, ScoreRange, SortedSetView
from cacheservice.node.collections.stored import StoredCollection
from cacheservice.node.loading.loading import MAX_SHARED_BYTES
from cacheservice.node.operations import (
    CollectionOutcome,
    CollectionRead,
    CollectionWritten,
    GetOutcome,
    ReadCollection,
    WriteCollection,
)
from cacheservice.server.codecs import pages
from cacheservice.server.codecs.decode import aged_token, batch_size, key_, milliseconds, tags, with_attempt
from cacheservice.server.codecs.pages import ROW_BYTES, size_of
from cacheservice.store import tags_of
from cacheservice.v1 import collections_pb2 as pb
from cacheservice.wire.format import MessageWriter
from cacheservice.wire.status import to_status

_MISSING: Final = (GetOutcome.MISS, GetOutcome.ABSENT)
_RULES: Final = {int(rule): rule for rule in AddRule}


class MemberValues:
    """Joins the members of a sorted set's range with the values stored under `prefix + member`."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix

    def keys(self, response: driver_pb2.SortedSetRangeResponse) -> list[str]:
        prefix = self.prefix
        members: list[str] = response.members[:]  # Faster than to iterate over the field.
        return [prefix + member for member in members]

    def mark_missing(
        self,
        response: driver_pb2.SortedSetRangeResponse,
        outcomes: Sequence[int],
        errors: Mapping[int, CacheServiceError],
    ) -> None:
        response.missing.extend([row for row, outcome in enumerate(outcomes) if outcome in _MISSING])
        for row, error in errors.items():
            response.errors.add(index=row, status=to_status(error))


MAX_COMBINED_SETS: Final = 100
MAX_REQUEST_ID_BYTES: Final = 64
_NO_LIMIT: Final = 2**32

_Write: TypeAlias = Callable[[StoredCollection], tuple[Edit | None, Any]]


def operation(request: driver_pb2.CollectionOperation) -> ReadCollection | WriteCollection:
    """Decodes one collection operation of a batch."""
    kind = request.WhichOneof("operation")
    if kind is None:
        raise InvalidArgument.of("operation", "present", "none")
    return decode(getattr(request, kind))


def decode(request: Any) -> ReadCollection | WriteCollection:
    """Decodes and validates any CollectionService request."""
    decoded = _DECODERS[type(request)](request)
    if isinstance(decoded, ReadCollection):
        decoded.in_loader = request.in_loader
    elif decoded.lease_token and decoded.bulk_bytes <= MAX_SHARED_BYTES:
        out = MessageWriter()
        write_operation(out, KeyOperation.COLLECTION_FIELD_NUMBER, decoded)
        decoded.loaded = out.serialized()
    return decoded


def fill_operation(operation: driver_pb2.CollectionOperation, request: Any) -> None:
    """Copies any CollectionService request into the matching field of an empty batch operation."""
    getattr(operation, _FIELDS[type(request)]).CopyFrom(request)


def write_operation(out: MessageWriter, field: int, write: WriteCollection) -> None:
    """Serialises what `fill_operation` builds, as the field with this number."""
    request = write.request
    kind: int = driver_pb2.CollectionOperation.DESCRIPTOR.fields_by_name[_FIELDS[type(request)]].number
    out.begin(field)
    if write.bulk_bytes:
        out.begin(kind)
        out.merge(request)
        out.end()
    else:
        out.add(kind, request.SerializeToString())
    out.end()


def fill_result(message: driver_pb2.CollectionResult, result: CollectionRead | CollectionWritten) -> None:
    """Encodes the result of a collection operation into an empty batch result."""
    copy = getattr(message, _FIELDS[type(result.response)])
    copy.CopyFrom(result.response)
    _complete(copy, result)


def result_from_proto(result: driver_pb2.CollectionResult) -> CollectionRead | CollectionWritten:
    kind = result.WhichOneof("result")
    if kind is None:
        raise InvalidArgument.of("result", "present", "none")
    response = getattr(result, kind)
    if "state" not in response.DESCRIPTOR.fields_by_name:
        return CollectionRead(response, response.ByteSize())
    state = response.state
    return CollectionWritten(
        response, CollectionOutcome(state.outcome), state.version, state.size, state.replicas
    )


def response(result: CollectionRead | CollectionWritten) -> Any:
    """Builds the response to a collection operation. Call it only once per result, which it modifies."""
    _complete(result.response, result)
    return result.response


def _complete(response: Any, result: CollectionRead | CollectionWritten) -> None:
    if isinstance(result, CollectionWritten):
        state = response.state
        state.outcome = result.outcome
        state.version = result.version
        state.size = result.size
        state.replicas = result.replicas
        return
    if result.values is not None:
        response.values.extend(result.values)
    if result.owner_epoch:
        response.copy_terms.ttl_ms = result.copy_ttl_ms
        response.copy_terms.ring_epoch = result.owner_epoch


def _sorted_set_add(request: pb.SortedSetAddRequest) -> WriteCollection:
    members, size = _counted("members", request.members), 0
    for one in members[:]:
        size += len(_name("members", one.member))
        _score("members.score", one.score)
    rule, keep = _rule(request.rule), _keep(request)

    def write(stored: StoredCollection) -> tuple[Edit | None, Any]:
        scores = {each.member.encode(): each.score for each in members[:]}
        edit, added, changed = stored.as_sorted_set().add(scores, rule, keep=keep)
        return edit, pb.SortedSetAddResponse(added=added, changed=changed)

    return _write(request, write, size, idempotent=True)


def _sorted_set_increment(request: pb.SortedSetIncrementRequest) -> WriteCollection:
    member, delta, keep = _name("member", request.member), _score("delta", request.delta), _keep(request)

    def write(stored: StoredCollection) -> tuple[Edit | None, Any]:
        edit, [score] = stored.as_sorted_set().increment({member: delta}, keep=keep)
        return edit, pb.SortedSetIncrementResponse(score=score)

    def show(stored: StoredCollection) -> Any:
        [score] = stored.as_sorted_set().scores_of([member])
        return pb.SortedSetIncrementResponse(score=score or 0.0)

    increment = _write(request, write, show=show, idempotent=False)
    increment.is_increment = True
    return increment


def _sorted_set_remove(request: pb.SortedSetRemoveRequest) -> WriteCollection:
    which, descending = request.WhichOneof("which"), request.highest_first
    if which is None:
        raise InvalidArgument.of("which", "members, ranks or scores", "none")
    if which == "members" and request.limit:
        raise InvalidArgument.of("limit", "0 with members", str(request.limit))
    limit = _limit("limit", request.limit, True)
    members = _names("members.names", request.members.names) if which == "members" else None
    selection = _Selection(request, which, descending)

    def write(stored: StoredCollection) -> tuple[Edit | None, Any]:
        found = stored.as_sorted_set()
        if members is None:
            start, stop = selection.ranks_in(found)
            edit, removed = found.remove_ranks(start, min(stop, start + limit), descending=descending)
        else:
            edit, removed = found.remove(members)
        return edit, pb.SortedSetRemoveResponse(removed=removed)

    return _write(
        request, write, sum(map(len, members or [])), idempotent=which != "ranks" and not request.limit
    )


class _Selection:
    """The `ranks` or `scores` of a request; all members if it has neither."""

    def __init__(self, request: Any, which: str | None, descending: bool) -> None:
        self._descending = descending
        self._scores = _score_range(request.scores) if which == "scores" else None
        self._first: int = request.ranks.first if which == "ranks" else 0
        self._count: int = (request.ranks.count if which == "ranks" else 0) or _NO_LIMIT

    def ranks_in(self, found: SortedSetView) -> tuple[int, int]:
        """Returns the members' ranks as slice bounds, which count from the highest score if descending."""
        size = found.size
        if self._scores is None:
            return min(self._first, size), min(self._first + self._count, size)
        ranks = found.ranks_between(self._scores)
        return (size - ranks.stop, size - ranks.start) if self._descending else (ranks.start, ranks.stop)


def _sorted_set_range(request: driver_pb2.SortedSetRangeRequest) -> ReadCollection:
    operation = ReadCollection(key_(request.key), _Range(request).read, request, for_copy=request.for_copy)
    if request.HasField("values_under"):
        operation.join = MemberValues(request.values_under)
    return operation


class _Range:
    def __init__(self, request: driver_pb2.SortedSetRangeRequest) -> None:
        which: str | None = request.WhichOneof("which")
        self._descending: bool = request.highest_first
        self._scored = not request.without_scores
        self._offset: int = request.offset
        self._is_whole: bool = request.unlimited
        self._limit = _limit("limit", request.limit, self._is_whole)
        if self._limit == _NO_LIMIT and request.HasField("values_under"):
            raise InvalidArgument.of("unlimited", "false with values_under and no limit", "true")
        self._selection = _Selection(request, which, self._descending)
        self._after: bytes | None = request.after.encode() if which == "after" else None
        if which == "after" and (self._descending or self._offset or self._is_whole):
            raise InvalidArgument.of("after", "absent with highest_first, offset or unlimited", "present")

    def read(self, opened: Sequence[StoredCollection]) -> tuple[Any, int]:
        stored = opened[0]
        found = stored.as_sorted_set()
        response: Any = driver_pb2.SortedSetRangeResponse()
        if self._after is None:
            start, stop = self._selection.ranks_in(found)
            response.matching = stop - start
            first = min(stop, start + self._offset)
            last = min(stop, first + self._limit)
            if self._is_whole:
                pages.check_whole(last - first)
                members, scores = found.by_rank(first, last, descending=self._descending, scored=self._scored)
            else:
                members, scores = pages.by_rank(stored, found, first, last, self._descending, self._scored)
            has_more = first + len(members) < stop
        else:
            members, scores = pages.by_member(stored, found, self._after, self._limit)
            has_more = bool(members and found.page(members[-1], 1)[0])
        size = pages.checked_size(stored, size_of(members))
        response.members.extend(members)
        if has_more:
            response.has_more = True
        if self._scored:
            response.scores.extend(scores)
        response.size, response.version = found.size, stored.version
        return response, size


def _sorted_set_scores(request: driver_pb2.SortedSetScoresRequest) -> ReadCollection:
    members = _names("members", request.members)

    def read(opened: Sequence[StoredCollection]) -> tuple[Any, int]:
        stored = opened[0]
        found = stored.as_sorted_set()
        response = driver_pb2.SortedSetScoresResponse()
        response.size, response.version = found.size, stored.version
        scores = response.scores
        for rank in found.ranks_of(members):
            score = scores.add()
            if rank is not None:
                score.found, score.score, score.rank = True, found.score_at(rank), rank
        return response, 2 * ROW_BYTES * len(members)

    return _read(request, read)


def _hash_set(request: pb.HashSetRequest) -> WriteCollection:
    sent, size = _counted("fields", request.fields), 0
    ttls_ms: list[int] = []
    for field in sent[:]:
        size += len(_name("fields", field.name)) + len(field.value)
        ttls_ms.append(milliseconds("fields.ttl_seconds", field.ttl_seconds))

    def write(stored: StoredCollection) -> tuple[Edit | None, Any]:
        fields: dict[bytes, ExpiringValue] = {}
        for row, ttl_ms in enumerate(ttls_ms):
            one = sent[row]
            fields[one.name.encode()] = (one.value, stored.now + ttl_ms if ttl_ms else NEVER)
        edit, added = stored.as_hash().set(fields, if_absent=request.if_absent)
        return edit, pb.HashSetResponse(added=added)

    return _write(request, write, size, idempotent=True)


def hash_value(stored: StoredCollection, name: bytes) -> bytes | None:
    found = stored.as_hash().get([name])
    return found[name][0] if found else None


def _hash_get(request: driver_pb2.HashGetRequest) -> ReadCollection:
    wanted, after = _names("names", request.names), request.after.encode()
    limit = _limit("limit", request.limit) if request.limit or after else 0
    if wanted and limit:
        raise InvalidArgument.of("names", "empty with after or limit", f"{len(wanted)} names")

    def read(opened: Sequence[StoredCollection]) -> tuple[Any, int]:
        stored = opened[0]
        found, now = stored.as_hash(), stored.now
        response: Any = driver_pb2.HashGetResponse()
        response.size, response.version = found.size, stored.version
        items: list[tuple[bytes, ExpiringValue]]
        if limit:
            items, following = pages.of_hash(stored, found, after, limit)
            response.next = following
        elif wanted:
            items = list(found.get(wanted).items())
        else:
            pages.check_whole(found.size)
            items = found.items()
        fields, size = response.fields, 0
        for name, content in items:
            value, expires = content
            field = fields.add()
            field.name, field.value = name, value
            if expires != NEVER:
                field.ttl_seconds = (expires - now) / 1_000
            size += pages.FIELD_BYTES + len(name) + len(value)
        return response, pages.checked_size(stored, size)

    return _read(request, read)


def _hash_remove(request: pb.HashRemoveRequest) -> WriteCollection:
    names = _names("names", request.names)

    def write(stored: StoredCollection) -> tuple[Edit | None, Any]:
        edit, removed = stored.as_hash().remove(names)
        return edit, pb.HashRemoveResponse(removed=removed)

    return _write(request, write, sum(map(len, names)), idempotent=True)


def _hash_increment(request: pb.HashIncrementRequest) -> WriteCollection:
    name, delta, initial = _name("name", request.name), request.delta, request.initial

    def write(stored: StoredCollection) -> tuple[Edit | None, Any]:
        edit, [value] = stored.as_hash().increment({name: delta}, initial)
        return edit, pb.HashIncrementResponse(value=value)

    def show(stored: StoredCollection) -> Any:
        _, [value] = stored.as_hash().increment({name: 0}, initial)
        return pb.HashIncrementResponse(value=value)

    increment = _write(request, write, show=show, idempotent=False)
    increment.is_increment = True
    return increment


def _list_push(request: pb.ListPushRequest) -> WriteCollection:
    elements = _counted("elements", request.elements)
    keep, at_front = request.keep_newest, request.at_front

    def write(stored: StoredCollection) -> tuple[Edit | None, Any]:
        found = stored.as_list()
        edit = found.push_front(elements, keep=keep) if at_front else found.push_back(elements, keep=keep)
        return edit, pb.ListPushResponse()

    return _write(request, write, sum(map(len, elements)), idempotent=False)


def _list_pop(request: driver_pb2.ListPopRequest) -> WriteCollection:
    if request.wait_seconds or request.wait_only:
        bound = "0 in a batch, and above 0 with wait_only"
        raise InvalidArgument.of("wait_seconds", bound, f"{request.wait_seconds:g}")
    count, at_front = _limit("count", request.count or 1), request.at_front
    max_bytes: int = request.max_bytes or DEFAULT_POP_BYTES

    def write(stored: StoredCollection) -> tuple[Edit | None, Any]:
        found = stored.as_list()
        if not found.size:
            return None, driver_pb2.ListPopResponse()
        room = pages.room(stored, MAX_POP_BYTES)
        readable = found.count_within(0 if at_front else found.size, room, backwards=not at_front)
        wanted = min(count, readable)
        edit, elements = found.pop_front(wanted) if at_front else found.pop_back(wanted)
        first = len(elements[0])
        if first > max_bytes:
            raise InvalidArgument.of("max_bytes", f"at least {first} for the next element", f"{max_bytes}")
        if first > MAX_POP_BYTES and request.shares_response:
            raise too_large()
        fitting = min(pages.count_fitting(elements, room), pages.count_fitting(elements, max_bytes, 0))
        if fitting < len(elements):
            edit, elements = found.pop_front(fitting) if at_front else found.pop_back(fitting)
        has_more = fitting < min(count, found.size)
        response = driver_pb2.ListPopResponse(
            elements=elements, has_more=has_more, ttl_seconds=stored.ttl_ms / 1_000
        )
        if list_tags := tags_of(stored.packed):
            response.tags.extend(list_tags)
        return edit, response

    pop = _write(request, write, idempotent=False)
    pop.is_pop = True
    return pop


def _list_range(request: driver_pb2.ListRangeRequest) -> ReadCollection:
    first, is_whole = request.first, request.unlimited
    count = _limit("count", request.count, is_whole)

    def read(opened: Sequence[StoredCollection]) -> tuple[Any, int]:
        stored = opened[0]
        found = stored.as_list()
        start = min(first, found.size) if first >= 0 else max(0, found.size + first)
        if is_whole:
            pages.check_whole(min(count, found.size - start))
            elements = found.elements(start, start + count)
        else:
            elements = pages.of_list(stored, found, start, count)
        size = pages.checked_size(stored, size_of(elements))
        response = driver_pb2.ListRangeResponse(elements=elements, size=found.size, version=stored.version)
        response.has_more = start + len(elements) < found.size
        return response, size

    return _read(request, read)


def _set_add(request: pb.SetAddRequest) -> WriteCollection:
    members, size = _counted("members", request.members), 0
    for row in range(len(members)):
        size += len(_name("members", members[row]))

    def write(stored: StoredCollection) -> tuple[Edit | None, Any]:
        edit, added = stored.as_set().add(map(str.encode, members))
        return edit, pb.SetAddResponse(added=added)

    return _write(request, write, size, idempotent=True)


def _set_remove(request: pb.SetRemoveRequest) -> WriteCollection:
    members = _names("members", request.members)

    def write(stored: StoredCollection) -> tuple[Edit | None, Any]:
        edit, removed = stored.as_set().remove(members)
        return edit, pb.SetRemoveResponse(removed=removed)

    return _write(request, write, sum(map(len, members)), idempotent=True)


def _set_contains(request: driver_pb2.SetContainsRequest) -> ReadCollection:
    members = _names("members", request.members)

    def read(opened: Sequence[StoredCollection]) -> tuple[Any, int]:
        stored = opened[0]
        found = stored.as_set()
        response = driver_pb2.SetContainsResponse(
            found=found.contains(members), size=found.size, version=stored.version
        )
        return response, len(members)

    return _read(request, read)


def _set_members(request: driver_pb2.SetMembersRequest) -> ReadCollection:
    limit, after, at_random = _limit("limit", request.limit), request.after.encode(), request.at_random
    if after and at_random:
        raise InvalidArgument.of("after", "empty when at_random is true", repr(request.after[:64]))

    def read(opened: Sequence[StoredCollection]) -> tuple[Any, int]:
        stored = opened[0]
        found = stored.as_set()
        if at_random:
            members, has_more = found.sample(limit, stored.random), found.size > limit
        else:
            members = pages.of_set(stored, found, after, limit)
            has_more = bool(members) and members[-1] != found.member_at(found.size - 1)
        size = pages.checked_size(stored, size_of(members))
        texts: Any = members
        response = driver_pb2.SetMembersResponse(
            members=texts, size=found.size, version=stored.version, has_more=has_more
        )
        return response, size

    return _read(request, read)


def _set_combine(request: pb.SetCombineRequest) -> ReadCollection:
    batch_size("keys", request.keys, MAX_COMBINED_SETS)
    keys = [key_(key, "keys") for key in request.keys]
    if request.combination not in (pb.SET_COMBINATION_ANY, pb.SET_COMBINATION_ALL):
        raise InvalidArgument.of("combination", "a SetCombination, 1 or 2", str(request.combination))
    is_union, limit = request.combination == pb.SET_COMBINATION_ANY, _limit("limit", request.limit)

    def read(opened: Sequence[StoredCollection]) -> tuple[Any, int]:
        members = pages.combined(opened, is_union)
        page: Any = members[: pages.count_fitting(members[:limit], pages.room(opened[0]))]
        response = pb.SetCombineResponse(members=page, size=len(members), has_more=len(members) > len(page))
        return response, size_of(page)

    return ReadCollection(keys[0], read, request, tuple(keys[1:]))


def _read(request: Any, read: Callable[[Sequence[StoredCollection]], tuple[Any, int]]) -> ReadCollection:
    return ReadCollection(key_(request.key), read, request, for_copy=request.for_copy)


def _write(
    request: Any,
    write: _Write,
    size: int = 0,
    *,
    idempotent: bool,
    show: Callable[[StoredCollection], Any] | None = None,
) -> WriteCollection:
    """Builds a collection write, with the request's conditions, time to live and tags.

    A request id makes any write idempotent. Without one, a version condition or lease makes it
    non-idempotent. `size` is that of its elements, in bytes.
    """
    kind, bulk_bytes = _RESPONSES[type(request)], size if size >= BULK_BYTES else 0
    if not request.HasField("options"):
        return WriteCollection(
            key_(request.key), write, show, request, kind, idempotent, bulk_bytes=bulk_bytes
        )
    options: pb.CollectionOptions = request.options
    request_id: bytes = options.idempotency_key
    if len(request_id) > MAX_REQUEST_ID_BYTES:
        raise InvalidArgument.of(
            "options.idempotency_key", f"at most {MAX_REQUEST_ID_BYTES} bytes", f"{len(request_id)}"
        )
    if_version = options.if_version if options.HasField("if_version") else None
    token, age_ms = aged_token(options.lease_token)
    decoded = WriteCollection(
        key_(request.key),
        write,
        show,
        request,
        kind,
        bool(request_id) or (idempotent and if_version is None and not token),
        milliseconds("options.ttl_seconds", options.ttl_seconds),
        options.renews,
        tags(options.tags) if options.tags else (),
        if_version,
        request_id,
        token,
        options.if_present,
        bulk_bytes,
    )
    decoded.age_ms = age_ms
    return with_attempt(decoded, options)


def _name(field: str, name: str) -> bytes:
    encoded = name.encode()
    if not 1 <= len(encoded) <= MAX_MEMBER_BYTES:
        raise InvalidArgument.of(field, f"1 to {MAX_MEMBER_BYTES} bytes of UTF-8", f"{len(encoded)} bytes")
    return encoded


def _counted(field: str, items: Any) -> Any:
    """Checks the length of a repeated field. A slice of it is faster to iterate over, but copies strings."""
    if len(items) > MAX_BATCH:
        raise InvalidArgument.of(field, f"at most {MAX_BATCH} elements", str(len(items)))
    return items


def _names(field: str, names: Sequence[str]) -> list[bytes]:
    encoded: list[Any] = _counted(field, names)[:]
    for row, name in enumerate(encoded):  # In place, which frees the text.
        encoded[row] = _name(field, name)
    return encoded


def _score(field: str, score: float) -> float:
    if math.isnan(score):
        raise InvalidArgument.of(field, "a number", "NaN")
    return score


def _rule(number: int) -> AddRule:
    rule = _RULES.get(number)
    if rule is None:
        raise InvalidArgument.of("rule", "a ScoreRule, 0 to 4", str(number))
    return rule


def _score_range(scores: pb.ScoreRange) -> ScoreRange:
    return ScoreRange(
        _score("scores.min", scores.min) if scores.HasField("min") else -math.inf,
        _score("scores.max", scores.max) if scores.HasField("max") else math.inf,
        scores.excludes_min,
        scores.excludes_max,
    )


def _keep(request: pb.SortedSetAddRequest | pb.SortedSetIncrementRequest) -> int:
    """Returns the number of members to keep: positive for the highest, negative for the lowest, 0 for all."""
    highest: int = request.keep_highest
    lowest: int = request.keep_lowest
    if highest and lowest:
        raise InvalidArgument.of("keep_lowest", "0 when keep_highest is set", str(lowest))
    return highest or -lowest


def _limit(field: str, limit: int, unlimited: bool = False) -> int:
    """Checks a maximum number of elements. 0 stands for that of a page or, with `unlimited`, for none."""
    if limit > MAX_BATCH:
        raise InvalidArgument.of(field, f"at most {MAX_BATCH}", str(limit))
    return limit or (_NO_LIMIT if unlimited else MAX_BATCH)


def _types(holder: Any) -> dict[str, Any]:
    return {field.name: GetMessageClass(field.message_type) for field in holder.DESCRIPTOR.fields}


_REQUESTS: Final = _types(driver_pb2.CollectionOperation)
_RESULTS: Final = _types(driver_pb2.CollectionResult)
_RESPONSES: Final = {kind: _RESULTS[name] for name, kind in _REQUESTS.items()}
_FIELDS: Final = {kind: name for name, kind in [*_REQUESTS.items(), *_RESULTS.items()]}
_DECODERS: Final[dict[type[Any], Callable[[Any], ReadCollection | WriteCollection]]] = {
    pb.SortedSetAddRequest: _sorted_set_add,
    pb.SortedSetIncrementRequest: _sorted_set_increment,
    pb.SortedSetRemoveRequest: _sorted_set_remove,
    driver_pb2.SortedSetRangeRequest: _sorted_set_range,
    driver_pb2.SortedSetScoresRequest: _sorted_set_scores,
    pb.HashSetRequest: _hash_set,
    driver_pb2.HashGetRequest: _hash_get,
    pb.HashRemoveRequest: _hash_remove,
    pb.HashIncrementRequest: _hash_increment,
    pb.ListPushRequest: _list_push,
    driver_pb2.ListPopRequest: _list_pop,
    driver_pb2.ListRangeRequest: _list_range,
    pb.SetAddRequest: _set_add,
    pb.SetRemoveRequest: _set_remove,
    driver_pb2.SetContainsRequest: _set_contains,
    driver_pb2.SetMembersRequest: _set_members,
    pb.SetCombineRequest: _set_combine,
}
