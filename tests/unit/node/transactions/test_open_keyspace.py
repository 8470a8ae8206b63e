"""Keys that a transaction has not declared get the guarantees of those that it has."""

from collections.abc import Callable

import pytest

from cacheservice.errors import AnswerTooLarge, OutcomeUnknown, PermissionDenied
from cacheservice.limits import MAX_BATCH
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Transaction, TransactionResult, UndeclaredKeys
from cacheservice.node.transactions import execution
from cacheservice.node.transactions.open_keyspace import OpenKeyspace
from cacheservice.peer.v1 import peer_pb2
from cacheservice.resp.transaction import build
from cacheservice.server.codecs import encode, peer
from cacheservice.server.codecs.decode import Bounds
from tests.unit.node.nodes import Cluster, key_owned_by

pytestmark = pytest.mark.usefixtures("virtual_time")

DECLARED, READ, WRITTEN = (f"{{{key_owned_by('n2', 'n3')}}}{name}" for name in "abc")


def script(run: Callable[[OpenKeyspace], list[bytes]], *, may_write: bool = True) -> Transaction:
    reads = {DECLARED: None}
    writes = reads if may_write else {}
    operation = Transaction(reads, writes, run, None, UndeclaredKeys(reads, writes, ""))
    operation.request_id = 7 if may_write else 0
    return operation


def append(keyspace: OpenKeyspace) -> list[bytes]:
    keyspace.use(READ, writes=False, may_write=True)
    keyspace.use(WRITTEN, writes=True, may_write=True)
    keyspace.set(WRITTEN, value := (keyspace.get(WRITTEN) or b"") + b"x")
    return [value]


def replicated(cluster: Cluster) -> dict[str, bool]:
    """Returns the keys that were sent to replicas since the last call, and whether each was in a group."""
    changes = [change for each in cluster.requests if each.name == "replicate" for change in each.items]
    cluster.requests.clear()
    return {change.key: change.group is not None for change in changes}


async def test_undeclared_keys_replicate_as_one_group_and_a_retry_does_not_rerun_the_script(
    cluster: Cluster,
) -> None:
    assert await cluster.one("n1", script(append)) == TransactionResult([b"x"])
    assert replicated(cluster) == {DECLARED: True, READ: True, WRITTEN: True}
    retry = script(append)
    retry.first_sent_at = cluster.clock.now_ms()
    cluster.crash("n2")
    assert await cluster.one("n1", retry) == TransactionResult([b"x"])
    assert replicated(cluster).keys() == {DECLARED, READ, WRITTEN}
    assert await cluster.values("n1", [WRITTEN]) == [b"x"]


async def test_a_retry_is_refused_if_only_an_undeclared_key_has_its_record(cluster: Cluster) -> None:
    earlier = build([[b"set", WRITTEN.encode(), b"x"]], 2, 0)
    earlier.request_id = 7
    await cluster.one("n1", earlier)
    assert isinstance(await cluster.one("n1", script(append)), OutcomeUnknown)
    assert await cluster.values("n1", [WRITTEN]) == [b"x"]


async def test_replicas_confirm_their_strict_reads() -> None:
    def read(keyspace: OpenKeyspace) -> list[bytes]:
        keyspace.use(READ, writes=False, may_write=False)
        return [keyspace.get(READ) or b""]

    cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(is_strict=True))).start()
    await cluster.write("n1", READ, b"v")
    replicated(cluster)
    assert await cluster.one("n1", script(read, may_write=False)) == TransactionResult([b"v"])
    assert replicated(cluster).keys() == {DECLARED, READ}


async def test_undeclared_keys_count_towards_a_message_and_are_checked_for_stale_entries(
    cluster: Cluster,
) -> None:
    shard, checked = cluster.nodes["n2"].shard, list[str]()
    with pytest.raises(AnswerTooLarge):
        execution.execute(shard, shard.clock, script(append), MAX_BATCH, None, checked.extend, max_keys=2)
    assert (checked, shard.holds(WRITTEN)) == ([READ, WRITTEN], False)


async def test_the_callers_rights_reach_the_primary_and_hold_for_each_key(cluster: Cluster) -> None:
    sent = build([[b"eval", b"return", b"1", DECLARED.encode()]], 2, 0)
    assert sent.undeclared_keys is not None
    sent.undeclared_keys.readable, sent.undeclared_keys.writable = (DECLARED, READ), ()
    message = peer_pb2.Operation()
    encode.fill_operation(message, sent)
    received = peer.operation_from_proto(message, Bounds(1_000, 2, True))
    assert isinstance(received, Transaction)
    assert received.undeclared_keys is not None
    for key in (READ, WRITTEN):
        await cluster.write("n1", key, b"v")
    shard = cluster.nodes["n2"].shard
    keyspace = OpenKeyspace(shard, shard.clock, received, received.undeclared_keys, None)
    assert [keyspace.listed_kind(key) for key in (READ, WRITTEN)] == ["value", ""]
    keyspace.use(READ, writes=False, may_write=True)
    assert READ not in received.writes
    for key, writes in ((READ, True), (WRITTEN, False)):
        with pytest.raises(PermissionDenied):
            keyspace.use(key, writes=writes, may_write=True)
