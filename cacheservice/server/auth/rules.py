"""The access file: the callers that a node knows, and the rights of each."""

from __future__ import annotations

import hashlib
import logging
import os
import re
import tomllib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from operator import methodcaller
from typing import Annotated, Any, BinaryIO, Literal, NamedTuple, Self

from pydantic import (
    BaseModel,
    ByteSize,
    ConfigDict,
    Field,
    StringConstraints,
    ValidationError,
    model_validator,
)

from cacheservice.errors import CacheServiceError, PermissionDenied, format_key
from cacheservice.files import WatchedFile
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.node.budgets import Accounts
from cacheservice.node.shard.quotas import Quota
from cacheservice.server.codecs.columns import MAX_DISTINCT_ERRORS
from cacheservice.server.codecs.watch import MAX_PREFIXES

_log = logging.getLogger(__name__)

EVERYBODY = "*"
"""Name of the application whose rights all callers have that the file does not name."""
NODE_ID = "{node_id}"
"""Stands for a node's id in a name under [nodes]."""
_ID = "([A-Za-z0-9._-]+)"
_WORKER = re.compile(r"-w[0-9]+\Z")
"""What workers append to the node_id of their parent, whose certificate they have."""

Action = Literal["read", "write", "invalidate"]
ACTIONS: tuple[Action, ...] = ("read", "write", "invalidate")
Prefix = Annotated[str, StringConstraints(max_length=MAX_KEY_BYTES)]
Prefixes = Annotated[tuple[Prefix, ...], Field(max_length=MAX_PREFIXES)]
"""No more than Watch takes, because a caller that watches all keys watches its prefixes."""
TokenHash = Annotated[str, StringConstraints(pattern="^sha256:[0-9a-f]{64}$")]


class Permission:
    """The keys, or tags, for which a caller may do something."""

    __slots__ = ("_action", "_caller", "allows", "prefixes")

    def __init__(self, caller: str, action: Action, prefixes: Iterable[str]) -> None:
        self.prefixes = tuple(prefixes)
        self.allows = methodcaller("startswith", self.prefixes)
        """Whether the caller may do it with the key, or with all keys that start with it."""
        self._caller = caller
        self._action = action

    def denied(self, keys: Sequence[str]) -> dict[int, CacheServiceError]:
        """Returns the errors of the keys with which the caller may not do it, by position."""
        denied: dict[int, CacheServiceError] = {}
        if not all(map(self.allows, keys)):
            same = self._error("this key, like others of the batch")
            for row, key in enumerate(keys):
                if not self.allows(key):
                    denied[row] = self._error(format_key(key)) if len(denied) < MAX_DISTINCT_ERRORS else same
        return denied

    def check(self, key: str) -> None:
        """Raises PermissionDenied unless the caller may do it."""
        if not self.allows(key):
            raise self._error(format_key(key))

    def _error(self, what: str) -> PermissionDenied:
        why = f"{self._caller} may not {self._action} {what}"
        return PermissionDenied(why, caller=self._caller, right=self._action)


class Caller(NamedTuple):
    """A caller that the file names."""

    name: str
    role: Literal["node", "operator", "application"]
    read: Permission
    write: Permission
    invalidate: Permission
    requests_per_second: int = 0
    """Maximum number of operations that each node executes for the caller; 0 for no limit."""
    node_ids: tuple[str, ...] = ()
    """The nodes that its certificate is for; none if that is one which all nodes share."""

    def may_be(self, node_id: str) -> bool:
        """Whether the caller may act as that member."""
        ids = self.node_ids
        return self.role == "node" and (not ids or node_id in ids or _WORKER.sub("", node_id) in ids)

    @classmethod
    def with_all_rights(cls, name: str, role: Literal["node", "operator"]) -> Caller:
        read, write, invalidate = (Permission(name, action, ("",)) for action in ACTIONS)
        return cls(name, role, read, write, invalidate)


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class _Identity(_Section):
    certificates: tuple[str, ...] = ()
    tokens: tuple[TokenHash, ...] = ()


class _Nodes(_Section):
    certificates: Annotated[tuple[str, ...], Field(min_length=1)]
    revoked: tuple[str, ...] = ()

    @cached_property
    def patterns(self) -> list[re.Pattern[str]]:
        """One for each name that has NODE_ID."""
        parts = (name.split(NODE_ID) for name in self.certificates if NODE_ID in name)
        return [re.compile(_ID.join(map(re.escape, each))) for each in parts]

    def ids_in(self, names: Sequence[str]) -> list[str]:
        """Returns the node ids that these names of a certificate have in the place of NODE_ID."""
        return [found[1] for pattern in self.patterns for name in names if (found := pattern.fullmatch(name))]

    @model_validator(mode="after")
    def _has_usable_names(self) -> Self:
        for name in self.certificates:
            rest = name.replace(NODE_ID, "", 1)
            if rest in ("", "CN=") or "{" in rest:
                raise ValueError(f"{name!r} must be a name, of which one part may be {NODE_ID}")
        return self


class _Application(_Identity):
    read: Prefixes = ()
    write: Prefixes = ()
    invalidate: Prefixes = ()
    requests_per_second: Annotated[int, Field(ge=0, le=10**9)] = 0
    max_memory: ByteSize = ByteSize(0)

    @model_validator(mode="after")
    def _holds_something(self) -> Self:
        if self.max_memory and not self.write:
            raise ValueError("max_memory limits the entries under the prefixes in write, and there are none")
        return self


class _Contents(_Section):
    nodes: _Nodes
    operators: dict[str, _Identity] = {}
    applications: dict[str, _Application] = {}

    def identities(self) -> Iterator[tuple[str, _Identity]]:
        yield from self.operators.items()
        yield from self.applications.items()

    @model_validator(mode="after")
    def _names_each_caller_once(self) -> Self:
        seen = dict.fromkeys(self.nodes.certificates, "nodes")
        for name, identity in self.identities():
            signs = (*identity.certificates, *identity.tokens)
            if bool(signs) == (name == EVERYBODY):
                needs = "must have no" if signs else "needs"
                raise ValueError(f"{name!r} {needs} certificates or tokens")
            for sign in signs:
                if sign in seen:
                    raise ValueError(f"{sign} stands for both {seen[sign]!r} and {name!r}")
                if self.nodes.ids_in([sign]):
                    raise ValueError(f"{sign} stands for both 'nodes' and {name!r}")
                seen[sign] = name
        if EVERYBODY in self.operators:
            raise ValueError(f"{EVERYBODY!r} can only be an application")
        return self


class Rules:
    """The rules of one version of the file. Raises ValueError if it cannot be used."""

    def __init__(self, text: str) -> None:
        try:
            contents = _Contents.model_validate(tomllib.loads(text))
        except ValidationError as error:
            raise ValueError("; ".join(_problem(detail) for detail in error.errors())) from None
        self._nodes = contents.nodes
        self._node = Caller.with_all_rights("a node", "node")
        self._by_name = {name: self._node for name in contents.nodes.certificates if NODE_ID not in name}
        self.ties_ids = bool(contents.nodes.patterns)
        """Whether there are certificates for single nodes."""
        self.quotas = [
            Quota(name, each.write, int(each.max_memory))
            for name, each in contents.applications.items()
            if each.max_memory
        ]
        self.accounts = _accounts(contents.applications)
        self.names = [name for name, _ in contents.identities()]
        """Those of operators and applications."""
        self._by_token: dict[str, Caller] = {}
        self._others: Caller | None = None
        for name, identity in contents.identities():
            caller = _caller(name, identity)
            self._by_name.update(dict.fromkeys(identity.certificates, caller))
            self._by_token.update(dict.fromkeys(identity.tokens, caller))
            if name == EVERYBODY:
                self._others = caller

    def caller(self, names: Sequence[str], token: str) -> Caller | None:
        """Returns the caller with that token or, without one, with these names in its certificate.

        The token has a character for each byte, as headers do.
        """
        if token:
            return self._by_token.get(f"sha256:{hashlib.sha256(token.encode('latin-1')).hexdigest()}")
        if any(name in self._nodes.revoked for name in names):
            return None
        if ids := self._nodes.ids_in(names):
            return self._node._replace(node_ids=tuple(ids))
        known = (self._by_name[name] for name in names if name in self._by_name)
        return next(known, self._others)

    def is_node(self, names: Sequence[str], node_id: str | None = None) -> bool:
        """Whether a certificate with these names is that of a node; with `node_id`, of that one."""
        caller = self.caller(names, "")
        return caller is not None and (caller.role == "node" if node_id is None else caller.may_be(node_id))


def _accounts(applications: dict[str, _Application]) -> Accounts:
    """Charges each prefix to the application that may write or invalidate it; several share an account."""
    names: dict[str, set[str]] = {}
    for name, application in applications.items():
        for prefix in (*application.write, *application.invalidate):
            names.setdefault(prefix, set()).add(name)
    return Accounts({prefix: "+".join(sorted(each)) for prefix, each in names.items()})


def _caller(name: str, identity: _Identity) -> Caller:
    if not isinstance(identity, _Application):
        return Caller.with_all_rights(name, "operator")
    read, write, invalidate = (Permission(name, action, getattr(identity, action)) for action in ACTIONS)
    return Caller(name, "application", read, write, invalidate, identity.requests_per_second)


class AccessFile(WatchedFile[Rules]):
    """The rules in a file. If it becomes unusable, they stay in force.

    So they do on a node that the new ones no longer call one, by the names in its own certificate. It would
    refuse all others if `[nodes]` has a mistake, and the cluster would fall apart.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        own_names: Callable[[], Sequence[str]] = lambda: (),
        node_id: str | None = None,
    ) -> None:
        """Raises ValueError if the file is unusable."""
        self._own_names = own_names
        self._node_id = node_id
        self._refused: Rules | None = None
        """The rules in the file, if they do not call this node one. A new certificate may change that."""
        self.reload_failed = False
        """Whether the file is unusable or was refused, so that earlier rules are in force."""
        super().__init__(path, "access_file", _rules_in)

    @property
    def rules(self) -> Rules:
        return self.content

    def look(self) -> bool:
        """Reads the file if it has changed. Returns whether there are new rules."""
        before = self.rules
        try:
            has_changed = super().look()
        except ValueError as error:
            self._refused = None
            self.reload_failed = True
            _log.error("%s; the previous rules stay in force", error)
            return False
        rules = self.rules if has_changed else self._refused
        if rules is None:
            return False
        names = self._own_names()
        if before.is_node(names, self._node_id) and not rules.is_node(names, self._node_id):
            self.content, self._refused = before, rules
            self.reload_failed = True
            if has_changed:
                why = f"{self._path} has no name of this node's certificate under [nodes]"
                _log.error("access_file: %s (%s); the previous rules stay in force", why, ", ".join(names))
            return False
        self.content, self._refused = rules, None
        self.reload_failed = False
        _log.info("loaded new rules from %s", self._path)
        return True


def _rules_in(file: BinaryIO) -> Rules:
    try:
        return Rules(file.read().decode())
    except ValueError as error:
        raise ValueError(f"access_file: {file.name}: {error}") from None


def _problem(detail: Any) -> str:
    """Describes an error without its input, which may be a token that somebody forgot to hash."""
    where = ".".join(map(str, detail["loc"]))
    message = detail["msg"].removeprefix("Value error, ")
    return f"{where}: {message}" if where else message
