"""The access file: the callers that a node knows, and the rights of each."""

import hashlib
import logging
import os
import re
import tomllib
from collections.abc import Callable, Iterator, Sequence
from difflib import get_close_matches
from functools import cached_property
from typing import Annotated, Any, BinaryIO, Self

from pydantic import (
    BaseModel,
    ByteSize,
    ConfigDict,
    Field,
    StringConstraints,
    ValidationError,
    model_validator,
)

from cacheservice.keys import FOLLOWER_NAMESPACE
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.node.memory.budgets import Accounts
from cacheservice.node.memory.quotas import Quota
from cacheservice.server.auth.principals import Principal
from cacheservice.server.codecs.watch import MAX_PREFIXES
from cacheservice.server.config import Size
from cacheservice.util.files import WatchedFile
from cacheservice.util.patterns import prefix_warning
from cacheservice.util.text_files import decode_text

_log = logging.getLogger(__name__)

EVERYBODY = "*"
"""The application whose rights apply to the certificates that the file does not name."""
ANONYMOUS = "anonymous"
"""The application whose rights apply to callers with neither a certificate nor a token."""
NODE_ID = "{node_id}"
"""Stands for a node's id in a name under [nodes]."""
_ID = "([A-Za-z0-9._-]+)"

Prefix = Annotated[str, StringConstraints(max_length=MAX_KEY_BYTES)]
Prefixes = Annotated[tuple[Prefix, ...], Field(max_length=MAX_PREFIXES)]
"""The key prefixes of one right. The limits of Watch apply, because a watch may cover all of them."""
TokenHash = Annotated[str, StringConstraints(pattern="^sha256:[0-9a-f]{64}$")]


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class _Identity(_Section):
    certificates: tuple[str, ...] = ()
    tokens: tuple[TokenHash, ...] = ()


class _Region(_Identity):
    """Another region, which may call RegionService and nothing else."""


class _Nodes(_Section):
    certificates: Annotated[tuple[str, ...], Field(min_length=1)]
    revoked: tuple[str, ...] = ()

    @cached_property
    def patterns(self) -> list[re.Pattern[str]]:
        """A regular expression for each certificate name that contains `{node_id}`."""
        parts = (name.split(NODE_ID) for name in self.certificates if NODE_ID in name)
        return [re.compile(_ID.join(map(re.escape, each))) for each in parts]

    def ids_in(self, names: Sequence[str]) -> list[str]:
        """Returns the node ids that a certificate's names have in the place of `{node_id}`."""
        return [found[1] for pattern in self.patterns for name in names if (found := pattern.fullmatch(name))]

    @model_validator(mode="after")
    def _check_names(self) -> Self:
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
    max_memory: Size = ByteSize(0)

    @model_validator(mode="after")
    def _check_quota(self) -> Self:
        if self.max_memory and not self.write:
            raise ValueError("max_memory limits the entries under the prefixes in write, and there are none")
        return self


class _Contents(_Section):
    nodes: _Nodes
    operators: dict[str, _Identity] = {}
    applications: dict[str, _Application] = {}
    regions: dict[str, _Region] = {}

    def identities(self) -> Iterator[tuple[str, _Identity]]:
        yield from self.operators.items()
        yield from self.applications.items()
        yield from self.regions.items()

    @model_validator(mode="after")
    def _check_credentials_are_unique(self) -> Self:
        seen = dict.fromkeys(self.nodes.certificates, "nodes")
        for name, identity in self.identities():
            credentials = (*identity.certificates, *identity.tokens)
            if bool(credentials) == (name in (EVERYBODY, ANONYMOUS)):
                needs = "must have no" if credentials else "needs"
                raise ValueError(f"{name!r} {needs} certificates or tokens")
            for credential in credentials:
                if credential in seen:
                    raise ValueError(f"{credential} stands for both {seen[credential]!r} and {name!r}")
                if self.nodes.ids_in([credential]):
                    raise ValueError(f"{credential} stands for both 'nodes' and {name!r}")
                seen[credential] = name
        for name in (EVERYBODY, ANONYMOUS):
            if name in self.operators or name in self.regions:
                raise ValueError(f"{name!r} can only be an application")
        return self


class Rules:
    """The rules of one version of the file. Raises ValueError if it cannot be used."""

    def __init__(self, text: str) -> None:
        try:
            contents = _Contents.model_validate(tomllib.loads(text))
        except ValidationError as error:
            raise ValueError("; ".join(_problem(detail) for detail in error.errors())) from None
        self._nodes = contents.nodes
        self._node = Principal.with_all_rights("a node", "node")
        self._by_name = {name: self._node for name in contents.nodes.certificates if NODE_ID not in name}
        self.binds_node_ids = bool(contents.nodes.patterns)
        """Whether a node's certificate can restrict it to one node id."""
        self.quotas = [
            Quota(name, each.write, int(each.max_memory))
            for name, each in contents.applications.items()
            if each.max_memory
        ]
        self.accounts = _accounts(contents.applications)
        self.followers = {
            name
            for name, each in contents.applications.items()
            if any(prefix.startswith(FOLLOWER_NAMESPACE) for prefix in each.write)
        }
        """The applications that have the rights of `cacheservice follow`."""
        self.names = [name for name, _ in contents.identities()]
        """The names of all operators, applications and regions."""
        self.warnings = [
            f"applications.{name}: {warning}"
            for name, each in contents.applications.items()
            for prefix in dict.fromkeys((*each.read, *each.write, *each.invalidate))
            if (warning := prefix_warning(prefix))
        ]
        self._by_token: dict[str, Principal] = {}
        self._everybody: Principal | None = None
        self._anonymous: Principal | None = None
        for name, identity in contents.identities():
            caller = _principal(name, identity)
            self._by_name.update(dict.fromkeys(identity.certificates, caller))
            self._by_token.update(dict.fromkeys(identity.tokens, caller))
            if name == EVERYBODY:
                self._everybody = caller
            elif name == ANONYMOUS:
                self._anonymous = caller

    def caller(self, names: Sequence[str], token: str) -> Principal | None:
        """Returns the principal for a token or, without a token, for a certificate's names; None if unknown.

        The token has one character per byte, like an HTTP header.
        """
        if token:
            return self._by_token.get(f"sha256:{hashlib.sha256(token.encode('latin-1')).hexdigest()}")
        if not names:
            return self._anonymous
        if any(name in self._nodes.revoked for name in names):
            return None
        if ids := self._nodes.ids_in(names):
            return Principal.with_all_rights(self._node.name, "node", tuple(ids))
        known = (self._by_name[name] for name in names if name in self._by_name)
        return next(known, self._everybody)

    def is_node(self, names: Sequence[str], node_id: str | None = None) -> bool:
        """Whether a certificate with these names belongs to a node, and to `node_id` if given."""
        caller = self.caller(names, "")
        return caller is not None and (caller.role == "node" if node_id is None else caller.may_be(node_id))


def _accounts(applications: dict[str, _Application]) -> Accounts:
    """Maps each prefix to the account of the applications that may write or invalidate it, joined by "+".

    If the writers of a prefix have a quota, the smallest limits its entries, and so has the account.
    """
    names: dict[str, set[str]] = {}
    for name, application in applications.items():
        for prefix in (*application.write, *application.invalidate):
            names.setdefault(prefix, set()).add(name)
    quotas = {name: int(each.max_memory) for name, each in applications.items() if each.max_memory}
    written = Accounts({prefix: "" for each in applications.values() for prefix in each.write})
    accounts: dict[str, str] = {}
    for prefix, sharing in names.items():
        nearest = written.prefix_of(prefix)
        limited = [(size, name) for name, size in quotas.items() if nearest in applications[name].write]
        accounts[prefix] = min(limited)[1] if limited else "+".join(sorted(sharing))
    return Accounts(accounts, applications, quotas)


def _principal(name: str, identity: _Identity) -> Principal:
    if isinstance(identity, _Region):
        return Principal(name, "region", (), (), ())
    if not isinstance(identity, _Application):
        return Principal.with_all_rights(name, "operator")
    return Principal(
        name, "application", identity.read, identity.write, identity.invalidate, identity.requests_per_second
    )


class AccessFile(WatchedFile[Rules]):
    """The access file, reloaded when it changes. If the new version is invalid, the old rules stay in force.

    They also stay if the new rules do not list this node's own certificate under `[nodes]`. Otherwise a typo
    there would make all nodes refuse each other.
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
        """New rules that were refused for not listing this node. A renewed certificate may match them."""
        self.reload_failed = False
        """Whether the file is unusable or was refused, so that earlier rules are in force."""
        super().__init__(path, "access_file", _rules_in)

    @property
    def rules(self) -> Rules:
        return self.content

    def reload_if_changed(self) -> bool:
        """Reads the file if it has changed. Returns whether there are new rules."""
        before = self.rules
        try:
            has_changed = super().reload_if_changed()
        except ValueError as error:
            self._refused = None
            self.reload_failed = True
            _log.error("%s; keeping the previous rules", error)
            return False
        rules = self.rules if has_changed else self._refused
        if rules is None:
            return False
        names = self._own_names()
        if before.is_node(names, self._node_id) and not rules.is_node(names, self._node_id):
            self.content, self._refused = before, rules
            self.reload_failed = True
            if has_changed:
                why = f"{self._path} does not list this node's certificate under [nodes]"
                _log.error("access_file: %s (%s); keeping the previous rules", why, ", ".join(names))
            return False
        self.content, self._refused = rules, None
        self.reload_failed = False
        _log.info("loaded new rules from %s", self._path)
        return True


def _rules_in(file: BinaryIO) -> Rules:
    try:
        rules = Rules(decode_text(file.read()))
    except ValueError as error:
        raise ValueError(f"access_file: {file.name}: {error}") from None
    for warning in rules.warnings:
        _log.warning("access_file: %s: %s", file.name, warning)
    return rules


def _problem(detail: Any) -> str:
    """Describes an error without its input, which may be a token that somebody forgot to hash."""
    where = ".".join(map(str, detail["loc"]))
    message = detail["msg"].removeprefix("Value error, ")
    if detail["type"] == "extra_forbidden":
        known = [*_Contents.model_fields] if len(detail["loc"]) == 1 else [*_Application.model_fields]
        name = detail["loc"][-1]
        similar = [each for each in get_close_matches(name, known, 1) if each != name]
        message = "unknown key" + (f"; did you mean {similar[0]}?" if similar else "")
    return f"{where}: {message}" if where else message
