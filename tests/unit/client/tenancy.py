"""The tenants of an application in tests."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from cacheservice import Tenants

tenant: ContextVar[Any] = ContextVar("tenant")
TENANTS = Tenants(tenant, shared=["plan:"])


@contextmanager
def acting_for(name: object) -> Iterator[None]:
    token = tenant.set(name)
    try:
        yield
    finally:
        tenant.reset(token)
