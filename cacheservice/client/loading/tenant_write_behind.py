"""Write-behind in a view with tenants: one queue, whose writer is called for one tenant at a time."""

from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from typing import Any, Self

from cacheservice.client.keys.tenants import Tenants, caller_key
from cacheservice.client.values.keys import checked_key


class _QueuedKey(str):
    """A stored key that remembers its tenant as the application has given it; None if it is shared."""

    tenant: object


def batches(values: Mapping[Any, Any], current: ContextVar[Any]) -> Iterator[dict[str, Any]]:
    """Yields each tenant's values by their callers' keys, while it is the current one."""
    by_tenant: dict[object, dict[str, Any]] = {}
    for key, value in values.items():
        by_tenant.setdefault(key.tenant, {})[caller_key(str.__str__(key))] = value
    for tenant, own in by_tenant.items():
        current.set(tenant)  # The queue's writer has a context of its own.
        yield own


class TenantWriteBehind:
    """Has the methods of a WriteBehind or a SyncWriteBehind. `flush` and `close` cover all tenants."""

    def __init__(self, queue: Any, tenants: Tenants) -> None:
        self._queue, self._tenants = queue, tenants
        self.flush, self.close = queue.flush, queue.close

    def __enter__(self) -> Self:
        self._queue.__enter__()
        return self

    def __exit__(self, *failure: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        await self._queue.__aenter__()
        return self

    async def __aexit__(self, *failure: object) -> None:
        await self.close()

    @property
    def pending(self) -> Mapping[str, Any]:
        """The current tenant's values, and the shared ones, that are not written to the origin yet."""
        scope, pending = self._tenants.scope(), self._queue.pending
        named = {caller_key(key) for key in pending}
        return {key: pending[scope.key(key)] for key in named if scope.has(key) and scope.key(key) in pending}

    def set(self, key: str, value: Any) -> Any:
        scope = self._tenants.scope()
        queued = _QueuedKey(scope.key(checked_key(key)))
        queued.tenant = None if queued == key else scope.tenant
        return self._queue.set(queued, value)

    def discard(self, key: str) -> Any:
        return self._queue.discard(self._tenants.scope().key(key))
