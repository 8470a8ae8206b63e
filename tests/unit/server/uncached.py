"""Reports calls that ran without the cache, as a client library does."""

import grpc

from cacheservice.driver.v1 import driver_pb2, driver_pb2_grpc

TIMEOUT_SECONDS = 30


def report_of(key: str, reason: str, calls: int = 0) -> driver_pb2.ReleaseLeaseRequest:
    number = driver_pb2.UncachedReason.Value(f"UNCACHED_REASON_{reason.upper()}")
    report = driver_pb2.UncachedReport(reason=number, calls=calls)
    return driver_pb2.ReleaseLeaseRequest(key=key, uncached=report)


async def send(address: str, *requests: driver_pb2.ReleaseLeaseRequest) -> None:
    async with grpc.aio.insecure_channel(address) as channel:
        for request in requests:
            await driver_pb2_grpc.DriverServiceStub(channel).ReleaseLease(request, timeout=TIMEOUT_SECONDS)
