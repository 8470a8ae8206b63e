"""Workers of every kind lose no job when a node pauses for longer than all timeouts."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import Any

import grpc
import pytest
import redis

from cacheservice.client import Client, SyncClient
from cacheservice.client.collections.lost_pops import push_once
from cacheservice.errors import REQUEST_ID_KEY, CacheServiceError, NotReady, OutcomeUnknown
from cacheservice.testing import ProcessCluster, wait_until
from cacheservice.v1 import collections_pb2 as pb
from cacheservice.v1.explain_pb2 import ExplainRequest
from tests.stubs import cache_stub, collection_stub

JOBS = 10_000
PAUSE_SECONDS = 3
ERRORS = (CacheServiceError, grpc.RpcError, redis.ResponseError)


@pytest.mark.parametrize("paused", ["other", pytest.param("primary", marks=pytest.mark.soak)])
def test_no_job_is_lost_when_the_workers_node_pauses(paused: str) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(
            ProcessCluster(3, redis_listen="127.0.0.1:0", default_timeout_seconds=PAUSE_SECONDS / 2)
        )
        cache = stack.enter_context(SyncClient(cluster.addresses, timeout=30))
        assert cache.list("jobs").push(*[b"%d" % number for number in range(JOBS)])
        explain = cache_stub(stack.enter_context(grpc.insecure_channel(cluster.addresses[0])))
        owners = explain.Explain(ExplainRequest(key="jobs")).owners
        [node] = [
            each
            for each in cluster.running
            if (each.node_id == owners[0] if paused == "primary" else each.node_id not in owners)
        ]
        port = stack.enter_context(redis.from_url(node.redis_url, socket_timeout=None))
        stub = collection_stub(stack.enter_context(grpc.insecure_channel(node.address)))
        jobs = stack.enter_context(SyncClient(node.address, routing="proxy", timeout=0.3)).list("jobs")
        pops: list[Callable[[], list[bytes]]] = [
            lambda: [port.brpop(["jobs"], 600)[1]],
            lambda: port.rpop("jobs", 2),
            lambda: port.pipeline().lrange("jobs", 0, 0).ltrim("jobs", 1, -1).execute()[0],
            lambda: stub.ListPop(pb.ListPopRequest(key="jobs")).elements,
            lambda: stub.ListPop(pb.ListPopRequest(key="jobs", wait_seconds=600), timeout=600).elements,
            lambda: jobs.pop(timeout=600).elements,
            lambda: jobs.pop().elements,
        ]
        taken: list[bytes] = []
        has_paused = threading.Event()

        def work(pop: Callable[[], list[bytes]]) -> None:
            while not has_paused.is_set():
                with suppress(*ERRORS):
                    taken.extend(pop())

        with ThreadPoolExecutor(3 * len(pops)) as pool:
            workers = [pool.submit(work, pop) for pop in 3 * pops]
            try:
                wait_until(lambda: len(taken) > 300, "the workers are busy")
                node.pause()
            finally:
                has_paused.set()
            with pytest.raises(grpc.RpcError):
                stub.ListRange(pb.ListRangeRequest(key="jobs"), timeout=PAUSE_SECONDS)
            node.resume()
            for worker in workers:
                worker.result()
        wait_until(lambda: len(taken) + cache.list("jobs").size() >= JOBS, "all late pops are undone")
        assert sorted(map(int, taken + cache.list("jobs").range())) == list(range(JOBS))


def test_a_late_push_back_is_executed_once_whatever_its_first_attempt_did() -> None:
    async def push(cache: Client, first: str) -> None:
        faults = [first]

        async def send(request: Any) -> Any:
            fault = faults.pop() if faults else ""
            if fault == "refused":
                raise NotReady("the node was paused")
            if fault == "executed":
                request.options.attempt.request_id = 7
                await cache._pops._write(request)
            if fault:
                error = OutcomeUnknown("no response")
                error.metadata[REQUEST_ID_KEY] = "7"
                raise error
            return await cache._pops._write(request)

        await push_once(send, pb.ListPushRequest(key=first, elements=[b"job"]))

    async def play(addresses: list[str]) -> None:
        async with Client(addresses, timeout=30) as cache:
            for first in ["refused", "executed", "lost"]:
                assert await cache.list(first).size() == 0
                await push(cache, first)
                assert await cache.list(first).range() == [b"job"]

    with ProcessCluster(1) as cluster:
        asyncio.run(play(cluster.addresses))
