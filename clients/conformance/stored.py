"""What the runner asks of the nodes itself, past the client under test."""

from cacheservice import Client
from cacheservice.driver.v1 import driver_pb2
from cacheservice.v1 import explain_pb2
from clients.conformance.adapter import WAIT_SECONDS, polling

HOUR_MS = 3_600_000
LEASE_MS = 6_000
"""The length of leases and locks that have to be renewed. All others outlast their scenario."""


async def ask_for_lease(raw: Client, key: str, exclusive: bool = False) -> driver_pb2.GetResponse:
    request = driver_pb2.GetRequest(key=key, lease=driver_pb2.LeaseOptions(exclusive=exclusive))
    return await raw.nodes.at(raw.nodes.targets[0]).driver.Get(request, timeout=WAIT_SECONDS)


async def take_lease(raw: Client, key: str) -> bytes:
    """Waits until the runner gets the key's lease, and returns its token."""
    async for _ in polling():
        if token := (await ask_for_lease(raw, key)).lease_token:
            break
    return token


async def until_stored(raw: Client, key: str, outcome: str, value: bytes | None = None) -> None:
    async for _ in polling():
        found = await raw.lookup(key)
        if found.outcome.name == outcome and value in (None, found.value):
            break


async def cause_of_miss(raw: Client, key: str) -> str:
    return (
        await raw.nodes.at(raw.nodes.targets[0]).explain.Explain(explain_pb2.ExplainRequest(key=key))
    ).miss.cause
