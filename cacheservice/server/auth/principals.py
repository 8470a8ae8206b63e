"""Callers and their rights. Every request consults them, so they are compiled, unlike the file's parser."""

import re
from collections.abc import Iterable
from typing import Literal

from cacheservice.errors import PermissionDenied, format_key
from cacheservice.server.codecs.columns import MAX_DISTINCT_ERRORS

_WORKER = re.compile(r"-w[0-9]+\Z")
"""The suffix that a worker adds to its parent's node_id. Workers use their parent's certificate."""

Action = Literal["read", "write", "invalidate"]
Role = Literal["node", "operator", "application", "region"]


class Permission:
    """One right of one caller, with the prefixes of the keys, tags and topics that it covers."""

    def __init__(self, caller: str, action: Action, prefixes: Iterable[str]) -> None:
        self.prefixes = tuple(prefixes)
        self._caller = caller
        self._action = action
        self._shared_error = self._error("this key, like others of the batch")

    def allows(self, key: str) -> bool:
        """Whether the right covers a key, and thereby every key that starts with it."""
        return key.startswith(self.prefixes)

    def error(self, key: str) -> PermissionDenied:
        """Returns the error for an attempt to use the right on a key outside its prefixes."""
        return self._error(format_key(key))

    def batch_error(self, key: str, earlier_errors: int) -> PermissionDenied:
        """Returns the error for a forbidden key of a batch. After MAX_DISTINCT_ERRORS, keys share one."""
        return self.error(key) if earlier_errors < MAX_DISTINCT_ERRORS else self._shared_error

    def _error(self, subject: str) -> PermissionDenied:
        message = f"{self._caller} may not {self._action} {subject}"
        return PermissionDenied(message, caller=self._caller, right=self._action)


class Principal:
    """A node, operator, application or other region in the access file, with the prefixes of its rights."""

    def __init__(
        self,
        name: str,
        role: Role,
        read: Iterable[str],
        write: Iterable[str],
        invalidate: Iterable[str],
        requests_per_second: int = 0,
        node_ids: tuple[str, ...] = (),
    ) -> None:
        self.name = name
        self.role = role
        self.read = Permission(name, "read", read)
        self.write = Permission(name, "write", write)
        self.invalidate = Permission(name, "invalidate", invalidate)
        self.requests_per_second = requests_per_second
        """Maximum number of operations that each node executes for the caller; 0 for no limit."""
        self.node_ids = node_ids
        """The node ids in the certificate; empty for a certificate that all nodes share."""

    def permission(self, action: Action) -> Permission:
        if action == "read":
            return self.read
        return self.write if action == "write" else self.invalidate

    def may_be(self, node_id: str) -> bool:
        """Whether the principal may send requests in the name of `node_id`."""
        ids = self.node_ids
        return self.role == "node" and (not ids or node_id in ids or _WORKER.sub("", node_id) in ids)

    @staticmethod
    def with_all_rights(name: str, role: Role, node_ids: tuple[str, ...] = ()) -> Principal:
        return Principal(name, role, [""], [""], [""], 0, node_ids)


class Caller:
    """The sender of requests, with its credentials. `Access.principal` returns its present rights."""

    def __init__(self, name: str, certificate_names: tuple[str, ...] = (), authorization: str = "") -> None:
        self.name = name
        """The name in statistics: from the access file or, without one, from the user agent."""
        self.certificate_names = certificate_names
        self.authorization = authorization
        self.cached_principal: Principal | None = None
        self.cached_under: object = None
        """The rules by which `cached_principal` was looked up. It is void once others are in force."""

    def __repr__(self) -> str:
        return f"Caller({self.name!r})"  # Keeps the token out of logs.
