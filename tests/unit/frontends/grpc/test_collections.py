"""CollectionService on a cluster of two nodes, called by stubs at one of them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from math import inf, nan
from typing import Any

import grpc
import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import InvalidArgument, NotACounter, WrongKind
from cacheservice.server.app import NodeServer
from cacheservice.v1 import cache_pb2
from cacheservice.v1 import collections_pb2 as pb
from tests.grpcio import error_of
from tests.stubs import cache_stub, collection_stub
from tests.unit.server.internals import node_of
from tests.unit.server.reports import key_on
from tests.unit.server.serving import address_of, two_settled

pytestmark = pytest.mark.usefixtures("transport")

DONE, CONFLICT = pb.COLLECTION_OUTCOME_DONE, pb.COLLECTION_OUTCOME_CONFLICT
UNKNOWN: Any = 9
"""A value that no enum has."""


class Cluster:
    """Two nodes, which hold each entry both, and stubs that call the first one."""

    def __init__(self, nodes: list[NodeServer], channel: grpc.aio.Channel) -> None:
        self.nodes = nodes
        self.collections = collection_stub(channel)
        self.cache = cache_stub(channel)

    def held(self, key: str) -> set[bytes]:
        """What the nodes hold of the key, without times."""
        changes = [node_of(node).shard.change(key) for node in self.nodes]
        return {change.entry.value for change in changes if change is not None and change.entry is not None}


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with AsyncExitStack() as stack:
        first, second = await two_settled(stack)
        channel = await stack.enter_async_context(grpc.aio.insecure_channel(address_of(first)))
        yield Cluster([first, second], channel)


@pytest.fixture(params=["n1", "n2"])
async def key(request: pytest.FixtureRequest, cluster: Cluster) -> str:
    """A key that the called node owns, and one that the other does."""
    return await key_on(cluster.nodes[0], request.param, "{{k{}}}")


@pytest.fixture
def collections(cluster: Cluster) -> Any:
    return cluster.collections


def scored(**scores: float) -> list[pb.ScoredMember]:
    return [pb.ScoredMember(member=member, score=score) for member, score in scores.items()]


async def test_a_sorted_set_orders_members_by_score(cluster: Cluster, collections: Any, key: str) -> None:
    added = await collections.SortedSetAdd(pb.SortedSetAddRequest(key=key, members=scored(a=1, b=3, c=2)))
    assert (added.added, added.changed) == (3, 0)
    state = added.state
    assert (state.outcome, state.size, state.replicas, state.version > 0) == (DONE, 3, 2, True)
    moved = await collections.SortedSetAdd(
        pb.SortedSetAddRequest(
            key=key, members=scored(a=0, b=4, d=2), rule=pb.SCORE_RULE_IF_GREATER, keep_highest=3
        )
    )
    assert (moved.added, moved.changed, moved.state.size) == (1, 1, 3)
    assert moved.state.version > state.version

    newest = await collections.SortedSetRange(
        driver_pb2.SortedSetRangeRequest(key=key, highest_first=True, limit=2)
    )
    assert (newest.members, newest.scores) == (["b", "d"], [4, 2])
    assert (newest.matching, newest.size, newest.version) == (3, 3, moved.state.version)
    ranks = pb.RankRange(first=1, count=1)
    second = await collections.SortedSetRange(driver_pb2.SortedSetRangeRequest(key=key, ranks=ranks))
    assert (second.members, second.matching) == (["d"], 1)
    scores = pb.ScoreRange(min=2, max=4, excludes_max=True)
    low = await collections.SortedSetRange(driver_pb2.SortedSetRangeRequest(key=key, scores=scores, offset=1))
    assert (low.members, low.matching) == (["d"], 2)

    sums = await collections.SortedSetIncrement(pb.SortedSetIncrementRequest(key=key, member="c", delta=10))
    assert sums.score == 12
    places = await collections.SortedSetScores(
        driver_pb2.SortedSetScoresRequest(key=key, members=["c", "x", "d"])
    )
    assert [(place.found, place.score, place.rank) for place in places.scores] == [
        *((True, 12, 2), (False, 0, 0), (True, 2, 0)),
    ]
    assert len(cluster.held(key)) == 1
    removed = await collections.SortedSetRemove(
        pb.SortedSetRemoveRequest(key=key, members=pb.Names(names=["c", "x"]))
    )
    assert (removed.removed, removed.state.size) == (1, 2)
    removed = await collections.SortedSetRemove(
        pb.SortedSetRemoveRequest(key=key, ranks=pb.RankRange(count=1), highest_first=True)
    )
    assert (removed.removed, removed.state.size) == (1, 1)
    removed = await collections.SortedSetRemove(pb.SortedSetRemoveRequest(key=key, scores=pb.ScoreRange()))
    assert (removed.removed, removed.state.size, removed.state.version) == (1, 0, 0)
    assert cluster.held(key) == set()
    assert (await collections.SortedSetRange(driver_pb2.SortedSetRangeRequest(key=key))).size == 0


async def test_a_feed_comes_with_its_posts(cluster: Cluster, collections: Any, key: str) -> None:
    for post in ("a", "b", "c"):
        await cluster.cache.Set(driver_pb2.SetRequest(key=f"post:{post}", value=post.encode() * 2))
    await collections.SetAdd(pb.SetAddRequest(key="post:d", members=["x"]))
    await collections.SortedSetAdd(pb.SortedSetAddRequest(key=key, members=scored(a=1, b=2, x=3, d=4)))
    request = driver_pb2.SortedSetRangeRequest(key=key, highest_first=True, values_under="post:")
    feed = await collections.SortedSetRange(request)
    assert feed.members == ["d", "x", "b", "a"]
    assert (feed.values, feed.missing) == ([b"", b"", b"bb", b"aa"], [1])
    assert [error.index for error in feed.errors] == [0]
    assert "a set, not a plain value" in feed.errors[0].status.message
    assert feed.scores == [4, 3, 2, 1]
    request.without_scores = True
    del feed.scores[:]
    again = await collections.SortedSetRange(request)
    # The error tells the age of the set.
    for answer in (feed, again):
        del answer.errors[0].status.details[:]
    assert again == feed


async def test_a_hash_stores_fields_with_their_ttls(cluster: Cluster, collections: Any, key: str) -> None:
    fields = [pb.HashField(name="a", value=b"1"), pb.HashField(name="b", value=b"x", ttl_seconds=60)]
    written = await collections.HashSet(pb.HashSetRequest(key=key, fields=fields))
    assert (written.added, written.state.size) == (2, 2)
    anew = [pb.HashField(name="a", value=b"9"), pb.HashField(name="c", value=b"3")]
    written = await collections.HashSet(pb.HashSetRequest(key=key, fields=anew, if_absent=True))
    assert (written.added, written.state.size) == (1, 3)
    found = await collections.HashGet(driver_pb2.HashGetRequest(key=key))
    assert [(field.name, field.value) for field in found.fields] == [("a", b"1"), ("b", b"x"), ("c", b"3")]
    assert [field.ttl_seconds > 0 for field in found.fields] == [False, True, False]
    some = await collections.HashGet(driver_pb2.HashGetRequest(key=key, names=["c", "x", "a"]))
    assert [field.name for field in some.fields] == ["c", "a"]
    total = await collections.HashIncrement(pb.HashIncrementRequest(key=key, name="a", delta=-5))
    assert total.value == -4
    total = await collections.HashIncrement(pb.HashIncrementRequest(key=key, name="d", delta=1, initial=7))
    assert total.value == 8
    error = await error_of(collections.HashIncrement(pb.HashIncrementRequest(key=key, name="b", delta=1)))
    assert isinstance(error, NotACounter)
    assert len(cluster.held(key)) == 1
    removed = await collections.HashRemove(pb.HashRemoveRequest(key=key, names=["a", "b", "x"]))
    assert (removed.removed, removed.state.size) == (2, 2)


async def test_a_list_pushes_trims_and_pops_in_order(cluster: Cluster, collections: Any, key: str) -> None:
    await collections.ListPush(pb.ListPushRequest(key=key, elements=[b"a", b"b"]))
    pushed = await collections.ListPush(
        pb.ListPushRequest(key=key, elements=[b"1", b"2"], at_front=True, keep_newest=3)
    )
    assert pushed.state.size == 3
    found = await collections.ListRange(driver_pb2.ListRangeRequest(key=key))
    assert (found.elements, found.size) == ([b"2", b"1", b"a"], 3)
    assert (
        await collections.ListRange(driver_pb2.ListRangeRequest(key=key, first=-2, count=1))
    ).elements == [b"1"]
    assert (
        await collections.ListRange(driver_pb2.ListRangeRequest(key=key, first=-9, count=1))
    ).elements == [b"2"]
    assert len(cluster.held(key)) == 1
    popped = await collections.ListPop(driver_pb2.ListPopRequest(key=key, count=2))
    assert (popped.elements, popped.state.size) == ([b"a", b"1"], 1)
    popped = await collections.ListPop(driver_pb2.ListPopRequest(key=key, at_front=True))
    assert (popped.elements, popped.state.version) == ([b"2"], 0)
    assert (await collections.ListPop(driver_pb2.ListPopRequest(key=key))).elements == []


async def test_sets_are_queried_and_combined(cluster: Cluster, collections: Any, key: str) -> None:
    other = f"{key}:other"
    added = await collections.SetAdd(pb.SetAddRequest(key=key, members=["c", "a", "b", "a"]))
    assert (added.added, added.state.size) == (3, 3)
    await collections.SetAdd(pb.SetAddRequest(key=other, members=["b", "d"]))
    contains = await collections.SetContains(driver_pb2.SetContainsRequest(key=key, members=["b", "x"]))
    assert (contains.found, contains.size) == ([True, False], 3)
    page = await collections.SetMembers(driver_pb2.SetMembersRequest(key=key, after="a", limit=1))
    assert page.members == ["b"]
    some = await collections.SetMembers(driver_pb2.SetMembersRequest(key=key, at_random=True, limit=2))
    assert len(set(some.members) & {"a", "b", "c"}) == 2
    for how, expected in ((pb.SET_COMBINATION_ANY, ["a", "b", "c", "d"]), (pb.SET_COMBINATION_ALL, ["b"])):
        combined = await collections.SetCombine(pb.SetCombineRequest(keys=[key, other], combination=how))
        assert (combined.members, combined.size) == (expected, len(expected))
    assert len(cluster.held(key)) == 1
    removed = await collections.SetRemove(pb.SetRemoveRequest(key=key, members=["a", "x"]))
    assert (removed.removed, removed.state.size) == (1, 2)


async def test_a_write_with_the_same_id_is_made_once(cluster: Cluster, collections: Any, key: str) -> None:
    first = pb.CollectionOptions(idempotency_key=b"first")
    push = pb.ListPushRequest(key=key, elements=[b"a"], options=first)
    done = await collections.ListPush(push)
    again = await collections.ListPush(push)
    assert again.state.outcome == pb.COLLECTION_OUTCOME_ALREADY_DONE
    assert (again.state.version, again.state.size, again.state.replicas) == (done.state.version, 1, 2)
    popped = await collections.ListPop(driver_pb2.ListPopRequest(key=key))
    assert (popped.elements, popped.state.version) == ([b"a"], 0)
    again = await collections.ListPush(push)
    assert (again.state.outcome, again.state.size) == (pb.COLLECTION_OUTCOME_ALREADY_DONE, 0)
    get = driver_pb2.GetRequest(key=key)
    assert (await cluster.cache.Get(get)).outcome == cache_pb2.GET_OUTCOME_MISS
    assert not (await cluster.cache.Scan(cache_pb2.ScanRequest(prefix=key))).entries
    absent = driver_pb2.SetRequest(key=key, value=b"text", if_absent=True)
    assert (await cluster.cache.Set(absent)).outcome == cache_pb2.SET_OUTCOME_STORED
    add = pb.SortedSetIncrementRequest(key=f"{key}:scores", member="a", delta=2, options=first)
    assert [(await collections.SortedSetIncrement(add)).score for _ in range(2)] == [2, 2]


async def test_collection_writes_honour_conditions_and_ttls(
    cluster: Cluster, collections: Any, key: str
) -> None:
    def adding(member: str, **options: Any) -> pb.SetAddRequest:
        return pb.SetAddRequest(key=key, members=[member], options=pb.CollectionOptions(**options))

    assert (await collections.SetAdd(adding("a", if_present=True))).state.outcome == CONFLICT
    made = (await collections.SetAdd(adding("a", if_version=0, ttl_seconds=60, tags=["t"]))).state
    assert made.outcome == DONE
    conflict = (await collections.SetAdd(adding("b", if_version=0))).state
    assert (conflict.outcome, conflict.version) == (CONFLICT, made.version)
    assert (await collections.SetAdd(adding("b", if_version=made.version, ttl_seconds=600))).state.size == 2
    [entry] = (await cluster.cache.Scan(cache_pb2.ScanRequest(prefix=key))).entries
    assert 30 < entry.ttl_seconds <= 60
    assert entry.tags == ["t"]
    await collections.SetAdd(adding("b", renews=True, ttl_seconds=600, if_present=True))
    [entry] = (await cluster.cache.Scan(cache_pb2.ScanRequest(prefix=key))).entries
    assert entry.ttl_seconds > 500
    assert (await cluster.cache.InvalidateTag(cache_pb2.InvalidateTagRequest(tag="t"))).removed == 1
    assert (await collections.SetMembers(driver_pb2.SetMembersRequest(key=key))).size == 0


async def test_one_caller_loads_a_collection(cluster: Cluster, collections: Any, key: str) -> None:
    get = driver_pb2.GetRequest(key=key, lease=driver_pb2.LeaseOptions())
    token = (await cluster.cache.Get(get)).lease_token
    assert token
    waiting = asyncio.ensure_future(
        cluster.cache.Get(driver_pb2.GetRequest(key=key, lease=driver_pb2.LeaseOptions(wait_ms=20_000)))
    )
    fill = pb.SetAddRequest(key=key, members=["a"], options=pb.CollectionOptions(lease_token=token))
    assert (await collections.SetAdd(fill)).state.outcome == DONE
    assert isinstance(await error_of(waiting), WrongKind)
    late = await collections.SetAdd(fill)
    assert late.state.outcome == pb.COLLECTION_OUTCOME_LEASE_VOID


async def test_an_operation_on_another_kind_names_the_kind_found(
    cluster: Cluster, collections: Any, key: str
) -> None:
    await cluster.cache.Set(driver_pb2.SetRequest(key=key, value=b"text"))
    error = await error_of(collections.ListPush(pb.ListPushRequest(key=key, elements=[b"a"])))
    assert isinstance(error, WrongKind)
    assert error.metadata["found"] == "value"
    await cluster.cache.Delete(driver_pb2.DeleteRequest(key=key))
    await collections.ListPush(pb.ListPushRequest(key=key, elements=[b"a"]))
    for call in (
        collections.SetContains(driver_pb2.SetContainsRequest(key=key, members=["a"])),
        cluster.cache.Get(driver_pb2.GetRequest(key=key)),
        cluster.cache.Increment(cache_pb2.IncrementRequest(key=key)),
    ):
        error = await error_of(call)
        assert isinstance(error, WrongKind)
        assert error.metadata["found"] == "list"
    batch = await cluster.cache.BatchGet(driver_pb2.BatchGetRequest(keys=[key, "absent"]))
    assert [result.HasField("error") for result in batch.results] == [True, False]
    assert (await cluster.cache.Set(driver_pb2.SetRequest(key=key, value=b"text"))).replicas == 2
    assert cluster.held(key) == {b"text"}


REFUSED: dict[str, tuple[str, Any]] = {
    "members": ("SortedSetAdd", pb.SortedSetAddRequest(key="k", members=scored(a=1) * 10_001)),
    "count": ("ListRange", driver_pb2.ListRangeRequest(key="k", count=10_001, unlimited=True)),
    "unlimited": (
        "SortedSetRange",
        driver_pb2.SortedSetRangeRequest(key="k", unlimited=True, values_under=""),
    ),
    "members.score": ("SortedSetAdd", pb.SortedSetAddRequest(key="k", members=scored(a=nan))),
    "members  ": ("SetAdd", pb.SetAddRequest(key="k", members=[""])),
    "members   ": ("SetContains", driver_pb2.SetContainsRequest(key="k", members=["x" * 3_073])),
    "rule": ("SortedSetAdd", pb.SortedSetAddRequest(key="k", members=scored(a=1), rule=UNKNOWN)),
    "keep_lowest": (
        "SortedSetAdd",
        pb.SortedSetAddRequest(key="k", members=scored(a=1), keep_highest=1, keep_lowest=1),
    ),
    "key": ("SetAdd", pb.SetAddRequest(members=["a"])),
    "which": ("SortedSetRemove", pb.SortedSetRemoveRequest(key="k")),
    "limit": ("SortedSetRange", driver_pb2.SortedSetRangeRequest(key="k", limit=10_001)),
    "delta": ("SortedSetIncrement", pb.SortedSetIncrementRequest(key="k", member="a", delta=nan)),
    "after": ("SetMembers", driver_pb2.SetMembersRequest(key="k", after="a", at_random=True)),
    "after ": ("SortedSetRange", driver_pb2.SortedSetRangeRequest(key="k", after="", highest_first=True)),
    "names": ("HashGet", driver_pb2.HashGetRequest(key="k", names=["a"], limit=1)),
    "limit ": ("SortedSetRemove", pb.SortedSetRemoveRequest(key="k", members=pb.Names(), limit=1)),
    "keys": ("SetCombine", pb.SetCombineRequest(keys=["a", "b"], combination=pb.SET_COMBINATION_ALL)),
    "combination": ("SetCombine", pb.SetCombineRequest(keys=["a"])),
    "options.idempotency_key": (
        "SetAdd",
        pb.SetAddRequest(key="k", members=["a"], options=pb.CollectionOptions(idempotency_key=bytes(65))),
    ),
    "options.ttl_seconds": (
        "SetAdd",
        pb.SetAddRequest(key="k", members=["a"], options=pb.CollectionOptions(ttl_seconds=inf)),
    ),
}


async def test_an_invalid_request_is_refused_by_field(collections: Any) -> None:
    for field, (method, request) in REFUSED.items():
        error = await error_of(getattr(collections, method)(request))
        assert isinstance(error, InvalidArgument), field
        assert error.metadata["field"] == field.strip()


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 2, 3])
async def test_a_response_tells_whether_its_limit_has_cut_it(collections: Any, limit: int) -> None:
    await collections.SortedSetAdd(pb.SortedSetAddRequest(key="board", members=scored(a=1, b=2, c=3)))
    await collections.ListPush(pb.ListPushRequest(key="jobs", elements=[b"a", b"b", b"c"]))
    await collections.SetAdd(pb.SetAddRequest(key="group", members=["a", "b"]))
    for call in (
        collections.SortedSetRange(driver_pb2.SortedSetRangeRequest(key="board", offset=1, limit=limit)),
        collections.ListRange(driver_pb2.ListRangeRequest(key="jobs", first=1, count=limit)),
        collections.SetMembers(driver_pb2.SetMembersRequest(key="group", limit=limit)),
        collections.SetCombine(
            pb.SetCombineRequest(keys=["group"], combination=pb.SET_COMBINATION_ANY, limit=limit)
        ),
    ):
        assert (await call).has_more == (limit == 1)
