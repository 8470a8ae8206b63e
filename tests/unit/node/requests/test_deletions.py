"""A retried deletion removes its entry even if its result cannot be recorded, or may have been lost."""

import pytest

from cacheservice.errors import NotReady, OutcomeUnknown, Overloaded
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import Delete, DeleteOutcome, DeleteResult, TransactionResult
from cacheservice.node.shard.disk.journal import Journal
from cacheservice.node.tasks import resolve
from cacheservice.resp.transaction import build
from tests.unit.node.nodes import Cluster, keys_owned_by

pytestmark = pytest.mark.usefixtures("virtual_time")

KEYS = [key for prefix in "abcd" for key in keys_owned_by("n2", "n3", prefix=prefix)]


def as_client(key):
    deletion = Delete(key)
    deletion.request_id = 1
    return deletion


def as_redis(key):
    return build([[b"DEL", key.encode()]], 2, 0)


def answer_in(result):
    if isinstance(result, TransactionResult):
        return result.response[0] == b":1\r\n"
    return result.outcome is DeleteOutcome.DELETED if isinstance(result, DeleteResult) else type(result)


async def retry(cluster, deletion, window_ms):
    deletion.first_sent_at = cluster.nodes["n2"].now_ms() - window_ms
    return answer_in(await cluster.one("n2", deletion))


@pytest.fixture
async def cluster(virtual_time, is_retained):  # noqa: ARG001
    namespaces = Namespaces(NamespacePolicy(is_noeviction=is_retained))
    return await Cluster(namespaces=namespaces, max_bytes=1 << 22).start()


@pytest.mark.parametrize("deletion", [as_client, as_redis])
@pytest.mark.parametrize("is_retained", [False, True])
async def test_an_entry_is_removed_without_room_for_the_result(cluster, deletion, is_retained):
    cluster.nodes["n2"].shard.budgets.by_resource["completion records"].limit = 20_000
    for key in KEYS:
        await cluster.write("n2", key, b"1")
    answers = {await retry(cluster, deletion(key), 0) for key in KEYS}
    assert answers == ({True, Overloaded} if is_retained else {True})
    assert not [key for key in KEYS if cluster.holders(key)]


@pytest.mark.parametrize("deletion", [as_client, as_redis])
@pytest.mark.parametrize("is_retained", [False, True])
async def test_only_a_cached_key_counts_as_missing_if_the_result_may_be_lost(cluster, deletion, is_retained):
    await cluster.write("n2", KEYS[0], b"1")
    assert await retry(cluster, deletion(KEYS[0]), 100_000) is True
    assert not cluster.holders(KEYS[0])
    assert await retry(cluster, deletion(KEYS[1]), 100_000) is (OutcomeUnknown if is_retained else False)


async def test_a_deletion_that_reached_neither_replica_nor_disk_is_to_be_retried():
    """As after a pause. The other nodes still have the entry, so the caller must not be told "written"."""
    namespaces = Namespaces(NamespacePolicy(journal=JournalMode.WRITE))
    cluster = await Cluster(namespaces=namespaces).start()
    await cluster.write("n2", KEYS[0], b"1")
    node = cluster.nodes["n2"]
    disk = node.shard.disk
    disk.journal = Journal("n2", namespaces, disk.durable_tags, node.shard.store.max_bytes)
    cluster.cut_off.add("n2")
    [result] = await resolve(node.coordinator.execute([as_client(KEYS[0])], 100))
    assert isinstance(result, NotReady)
