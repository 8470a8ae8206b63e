"""The contents of vectors/tenants.json."""

from collections.abc import Callable
from typing import Any

from cacheservice.client.keys.tenants import Scope
from cacheservice.errors import InvalidArgument

SHARED = ("plan:", "motd")
TENANTS = ["acme", "a:b", "a%3Ab", "{a}", "@t=a", "Zoë 🙂", "-._~!*'()+/#\"\\\0", "é" * 64, "x" * 129, ""]
NAMES = [
    *("user:7", "user:", ":", ":7", "user", "cart:{7}:items", "{a:b}", "Zoë:世界"),
    *(
        "user:@t=acme:7",
        "user@t=acme",
        "plan:7",
        "plan:@t=acme:7",
        "plan:7@t=acme",
        "motd",
        "motd@t=acme",
        "pla",
    ),
    *("t:" + "x" * 119, "t:" + "x" * 120, "t" + "世" * 60),
]


def _unless_refused(stored: Callable[[], str]) -> str | None:
    try:
        return stored()
    except InvalidArgument:
        return None


def _names(tenant: str, name: str) -> dict[str, Any]:
    return {
        "shared": SHARED,
        "tenant": tenant,
        "name": name,
        "key": _unless_refused(lambda: Scope(tenant, SHARED).key(name)),
        "tag": _unless_refused(lambda: Scope(tenant, SHARED).tag(name)),
        "pattern": _unless_refused(lambda: Scope(tenant, SHARED).pattern(name)),
    }


def _everything(tenant: str) -> dict[str, Any]:
    return {"tenant": tenant, "pattern": _unless_refused(lambda: Scope(tenant).everything())}


def tenant_vectors() -> dict[str, list[Any]]:
    cases = [*(("acme", name) for name in NAMES), *((each, "user:7") for each in TENANTS[1:]), ("", "plan:7")]
    return {"names": [_names(*each) for each in cases], "tenants": [*map(_everything, TENANTS)]}
