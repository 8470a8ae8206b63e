"""The handle of a collection in a view with tenants."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from cacheservice.client.keys.spelling import throwaway_key
from cacheservice.client.keys.tenants import Scope, Tenants

_READS: Final = frozenset(
    {"__aiter__", "__iter__", "all", "contains", "contains_many", "count", "entries", "get", "get_many"}
    | {"get_or_load", "intersection", "members", "random", "range", "range_by_score", "rank", "scores"}
    | {"size", "union"}
)
"""The methods that find nothing without a tenant. All others raise."""
_THROWAWAY_SECONDS: Final = 0.001


class TenantCollection:
    """Has the methods of `sample`. Each call finds its own tenant, so a handle may outlive a request."""

    __contains__ = None

    def __init__(
        self,
        sample: Any,
        tenants: Tenants | Scope,
        handle: Callable[[Scope, str], Any],
        without_tenant: Callable[[list[str], Callable[[], Any]], Any],
        as_called: Callable[[Callable[[Scope], Any]], Any],
    ) -> None:
        """The last two are the view's methods of these names."""
        self._without_tenant, self._as_called = without_tenant, as_called
        self.key: str = sample.key
        self._kind, self._tenants, self._handle = type(sample), tenants, handle

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("_") or not hasattr(self._kind, name):
            raise AttributeError(name)
        return partial(self._call, name)

    def __aiter__(self) -> Any:
        return self._call("__aiter__")

    def __iter__(self) -> Any:
        return self._call("__iter__")

    def _call(self, method: str, /, *arguments: Any, **options: Any) -> Any:
        call = partial(self._call_as, method, arguments, options)
        return self._as_called(call) if method == "get_or_load" else call(self._tenants.scope())

    def _call_as(self, method: str, arguments: tuple[Any, ...], options: dict[str, Any], scope: Scope) -> Any:
        def stored(key: str) -> str:
            return scope.key(key) if scope.has(key) or method not in _READS else throwaway_key(key)

        handle = self._handle(scope, stored(self.key))
        if method in ("union", "intersection"):
            arguments = tuple(map(stored, arguments))
        elif method == "get_or_load" and (arguments or "loader" in options):
            loader, *rest = (options.pop("loader"), *arguments) if "loader" in options else arguments
            arguments = (lambda _: loader(self.key), *rest)
            if not scope.has(self.key):
                options |= {"ttl": _THROWAWAY_SECONDS, "tags": ()}
        if "tags" in options:
            options["tags"] = scope.tags(options["tags"], self.key)
        call = partial(getattr(handle, method), *arguments, **options)
        return (
            call()
            if scope.has(self.key) or method.startswith("_")
            else self._without_tenant([self.key], call)
        )
