"""Nodes that the tests play."""

import asyncio
from collections.abc import Callable
from typing import Any

import grpc

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.driver.v1.driver_pb2_grpc import DriverServiceServicer
from cacheservice.errors import CacheServiceError
from cacheservice.ring import Ring, RingMember
from cacheservice.rpc.deadlines import CLOCK_HEADER, clock_ms
from cacheservice.v1 import cluster_pb2
from cacheservice.v1.cluster_pb2_grpc import ClusterServiceServicer
from tests.unit.wire.flat_model import as_batch

Answer = pb.ExchangeResponse | list[pb.ExchangeResponse] | CacheServiceError | None
Script = Callable[[pb.ExchangeRequest], Answer]


class ScriptedNode(DriverServiceServicer):
    """Answers each batch as its script says: with a response, with several, which have their batch_id, with
    nothing, or by ending the stream; and not before it may.

    Releases of leases bypass the script, and are recorded in `released`.
    """

    def __init__(self, script: Script) -> None:
        self.script = script
        self.requests: list[pb.ExchangeRequest] = []
        self.flat_requests = 0
        """How many of the requests came as flat messages."""
        self.released: list[tuple[str, bytes]] = []
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.streams = 0
        """That are open."""

    async def Exchange(self, requests: Any, context: Any) -> None:  # type: ignore[override]  # noqa: N802
        await context.send_initial_metadata([(CLOCK_HEADER, str(clock_ms()))])
        self.streams += 1
        try:
            async for sent in requests:
                request = as_batch(sent.flat) if sent.HasField("flat") else sent
                operations = request.operations.operations
                if operations and all(operation.HasField("release") for operation in operations):
                    await context.write(self._release(request))
                    continue
                self.requests.append(request)
                self.flat_requests += sent.HasField("flat")
                await self.may_answer.wait()
                answer = self.script(request)
                if isinstance(answer, CacheServiceError):
                    await context.abort(grpc.StatusCode.UNAVAILABLE, answer.message)
                elif isinstance(answer, list):
                    for each in answer:
                        await context.write(each)
                elif answer is not None:
                    answer.batch_id = request.batch_id
                    await context.write(answer)
        finally:
            self.streams -= 1

    def _release(self, request: pb.ExchangeRequest) -> pb.ExchangeResponse:
        response = pb.ExchangeResponse(batch_id=request.batch_id)
        for operation in request.operations.operations:
            self.released.append((operation.release.key, operation.release.lease_token))
            response.operations.results.add().release.SetInParent()
        return response


class Teller(ClusterServiceServicer):
    """Tells clients of a cluster: of members by address, each with its state."""

    def __init__(self) -> None:
        self.cluster_id = ""
        self._states: dict[str, cluster_pb2.MemberState.ValueType] = {}
        self._changed = asyncio.Event()

    def tell(self, states: dict[str, cluster_pb2.MemberState.ValueType]) -> None:
        self._states = states
        self._changed.set()

    async def Describe(self, request: Any, context: Any) -> cluster_pb2.DescribeResponse:  # noqa: N802
        return cluster_pb2.DescribeResponse(topology=self.topology())

    async def WatchTopology(self, request: Any, context: Any) -> None:  # type: ignore[override]  # noqa: N802
        while True:
            self._changed.clear()
            await context.write(cluster_pb2.WatchTopologyResponse(topology=self.topology()))
            await self._changed.wait()

    def topology(self) -> cluster_pb2.Topology:
        alive = [name for name, state in self._states.items() if state == cluster_pb2.MEMBER_STATE_ALIVE]
        ring = Ring(RingMember(name) for name in alive)
        members = [
            cluster_pb2.Member(
                node_id=name,
                address=name,
                weight=1,
                state=state,
                phase=cluster_pb2.MEMBER_PHASE_SERVING,
            )
            for name, state in self._states.items()
        ]
        return cluster_pb2.Topology(
            cluster_id=self.cluster_id,
            members=members,
            ring_epoch=ring.epoch,
            virtual_nodes=ring.virtual_nodes,
            replication_factor=1,
        )
