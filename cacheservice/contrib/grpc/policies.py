"""Finds and checks the policies of a service's methods, and tells which entries a call reads or removes."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import combinations
from types import ModuleType
from typing import Any, Final, NamedTuple, TypeAlias

from google.protobuf.descriptor import Descriptor, MethodDescriptor
from google.protobuf.descriptor_pb2 import MethodOptions
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from cacheservice.client.keys.message_fields import fields_on
from cacheservice.client.keys.spelling import bounded
from cacheservice.client.keys.templates import TEMPLATES
from cacheservice.client.loading.uncached import Reason
from cacheservice.contrib.grpc.bypass import Condition
from cacheservice.contrib.grpc.digest import digest
from cacheservice.contrib.grpc.headers import Metadata, varying
from cacheservice.contrib.grpc.templates import KeyTemplate, TagTemplate
from cacheservice.limits import MAX_TAGS, MAX_TTL_SECONDS
from cacheservice.v1 import options_pb2
from cacheservice.v1.options_pb2 import CachePolicy, InvalidationPolicy

Policy: TypeAlias = CachePolicy | InvalidationPolicy

MAX_DIGESTED_BYTES: Final = 64 * 1024
"""Size of a request above which `{*}` bypasses the cache. Python may need a microsecond for each byte."""
_HEADER: Final = re.compile(r"[0-9a-z_.-]+")
_TIMES: Final = ("ttl_seconds", "stale_seconds", "stale_if_error_seconds", "not_found_ttl_seconds")
_MIN_SECONDS: Final = 0.001


class Bypass(NamedTuple):
    """Why a call runs without the cache, and the key under which that is reported."""

    key: str
    reason: Reason
    detail: str = ""


class CachedMethod:
    """A method with a CachePolicy. Raises ValueError, saying what to change, if that breaks a rule."""

    def __init__(self, descriptor: MethodDescriptor, policy: CachePolicy) -> None:
        self.descriptor, self.policy = descriptor, policy
        request = descriptor.input_type
        self.template = KeyTemplate(policy.key, request)
        self._tags = _tag_templates(policy.tags, request)
        self._vary = sorted({name.lower() for name in policy.vary})
        self._ignored = _ignored(policy.ignore, request)
        self._bypass = [Condition(text, request) for text in policy.bypass]
        self._check_audience()
        self._check_times()
        if not self.template.has_digest:
            self._check_complete()

    def _check_audience(self) -> None:
        if self.policy.public == bool(self._vary):
            raise ValueError(
                "state either `public: true`, if every caller may see the response, or `vary` with the"
                ' headers that identify the caller, such as "authorization"'
            )
        if self._vary and not self.template.has_digest:
            raise ValueError(
                f'`vary` needs {{*}} in the key, as in "{self.template.namespace}:{{*}}", which covers the'
                " headers"
            )
        for name in self._vary:
            if not _HEADER.fullmatch(name):
                raise ValueError(f"`vary` has {name!r}: give the name of one header in each element")

    def _check_times(self) -> None:
        for name in _TIMES:
            if (seconds := getattr(self.policy, name)) and not _MIN_SECONDS <= seconds <= MAX_TTL_SECONDS:
                raise ValueError(f"`{name}` must be 0, or {_MIN_SECONDS} to {MAX_TTL_SECONDS:.0f}")

    def _check_complete(self) -> None:
        named = {*self.template.paths, *self.policy.ignore}
        if missing := list(_left_out(self.descriptor.input_type, named, "")):
            raise ValueError(
                f"the key {self.policy.key!r} leaves out {', '.join(missing)}, so different requests would"
                " share a response: add each to the key, or to `ignore` if the response does not depend on"
                " it, or add {*} to the key"
            )

    def check_apart_from(self, other: CachedMethod) -> None:
        """Two methods have different responses, so they must not have equal templates."""
        own, others = self.template, other.template
        if not (own.has_digest or others.has_digest) and own.layout.literals == others.layout.literals:
            raise ValueError(
                f"{self.descriptor.full_name} and {other.descriptor.full_name} would share responses, because"
                f" their keys {own.text!r} and {others.text!r} differ at most in the names of fields: give"
                " each its own literal text, or add {*}"
            )

    def key(self, request: Message, metadata: Metadata, context: Any) -> str | Bypass:
        """Returns the key of a call's response, or why the call must bypass the cache.

        `metadata` is that of the call details which the interceptor was given.
        """
        if self._bypass and any(each.holds(request) for each in self._bypass):
            return self._bypassing(request, Reason.DECLINED)
        if self.template.has_digest:
            headers = varying(self._vary, metadata, context) if self._vary else []
            if headers is None or request.ByteSize() > MAX_DIGESTED_BYTES:
                return self._bypassing(
                    request, Reason.CLOSURE, "a vary header is missing, or the request is large"
                )
            whole = digest(self.descriptor.full_name, request, self._ignored, headers)
            return bounded(self.template.render(request, whole))
        key = self.template.render(request)
        if _has_unknown_fields(request, self._ignored):
            return self._bypassing(
                request, Reason.CLOSURE, "the request has fields that the server does not know"
            )
        if TEMPLATES.is_taken(key, self.template.pattern):
            return self._bypassing(request, Reason.OTHER_TEMPLATE)
        return bounded(key)

    def _bypassing(self, request: Message, reason: Reason, detail: str = "") -> Bypass:
        return Bypass(bounded(self.template.render(request)), reason, detail)

    def tags(self, request: Message) -> tuple[str, ...]:
        return tuple(dict.fromkeys([each.render(request) for each in self._tags])) if self._tags else ()


class Invalidation(NamedTuple):
    """What one call removes."""

    keys: list[str]
    tags: list[str]


class InvalidatingMethod:
    """A method with an InvalidationPolicy. Raises ValueError, saying what to change, if that is invalid."""

    def __init__(self, descriptor: MethodDescriptor, policy: InvalidationPolicy) -> None:
        self.descriptor = descriptor
        self._keys = [KeyTemplate(text, descriptor.input_type) for text in policy.keys]
        self._tags = _tag_templates(policy.tags, descriptor.input_type)
        if not (self._keys or self._tags):
            raise ValueError("`invalidate` is empty: give it `keys` or `tags`")
        if any(each.has_digest for each in self._keys):
            raise ValueError(
                "a key with {*} cannot be deleted: give its entries `tags`, and invalidate those"
            )

    def invalidation(self, request: Message) -> Invalidation:
        keys = [bounded(each.render(request)) for each in self._keys]
        return Invalidation(keys, [each.render(request) for each in self._tags])


Method: TypeAlias = CachedMethod | InvalidatingMethod


def methods_of(modules: Sequence[ModuleType], given: Mapping[str, Policy]) -> dict[str, Method]:
    """Returns the methods that have a policy, by their paths. `given` replaces what the protos declare."""
    descriptors = {each.full_name: each for module in modules for each in _descriptors_in(module)}
    policies = {name: _declared(descriptor) for name, descriptor in descriptors.items()}
    for name, policy in given.items():
        if name not in descriptors:
            raise ValueError(f"there is no method {name!r}: `policies` may name {', '.join(descriptors)}")
        if not isinstance(policy, Policy):
            raise TypeError(f"the policy of {name} must be a CachePolicy or an InvalidationPolicy")
        policies[name] = [policy]
    methods = [_method(descriptors[name], found) for name, found in policies.items() if found]
    if not methods:
        raise ValueError(
            "no method has a policy: add the option (cacheservice.v1.cache) and generate the module again,"
            " or pass `policies`"
        )
    cached = [each for each in methods if isinstance(each, CachedMethod)]
    for one, other in combinations(cached, 2):
        one.check_apart_from(other)
    for each in cached:
        TEMPLATES.register(each.template.pattern)
    return {"/{}/{}".format(*each.descriptor.full_name.rsplit(".", 1)): each for each in methods}


def _descriptors_in(module: ModuleType) -> list[MethodDescriptor]:
    services = getattr(getattr(module, "DESCRIPTOR", None), "services_by_name", None)
    if not services:
        name = getattr(module, "__name__", type(module).__name__)
        raise TypeError(f"{name} defines no service: pass the module NAME_pb2 of the proto file that does")
    return [method for service in services.values() for method in service.methods]


def _declared(method: MethodDescriptor) -> list[Policy]:
    # Parsed again, in case they were first read before the extensions were imported.
    options: Any = MethodOptions.FromString(method.GetOptions().SerializeToString())
    extensions = options_pb2.cache, options_pb2.invalidate
    return [options.Extensions[each] for each in extensions if options.HasExtension(each)]


def _method(descriptor: MethodDescriptor, policies: list[Policy]) -> Method:
    try:
        if descriptor.client_streaming or descriptor.server_streaming:
            raise ValueError("it has a stream, and only unary methods can have a policy: remove the policy")
        if len(policies) > 1:
            raise ValueError("a hit would skip its invalidation: remove either `cache` or `invalidate`")
        if len(UnknownFieldSet(policy := policies[0])):
            raise ValueError("its policy has a field of a newer options.proto: upgrade cacheservice")
        if isinstance(policy, CachePolicy):
            return CachedMethod(descriptor, policy)
        return InvalidatingMethod(descriptor, policy)
    except ValueError as error:
        raise ValueError(f"{descriptor.full_name}: {error}") from None


def _tag_templates(texts: Sequence[str], request: Descriptor) -> list[TagTemplate]:
    if len(texts) > MAX_TAGS:
        raise ValueError(f"`tags` may have at most {MAX_TAGS} elements, not {len(texts)}")
    return [TagTemplate(text, request) for text in texts]


def _ignored(paths: Iterable[str], request: Descriptor) -> dict[int, Any]:
    """Returns the paths as `digest.Ignored`."""
    ignored: dict[int, Any] = {}
    for path in sorted(paths, reverse=True):  # A whole field comes after its parts, and replaces them.
        try:
            *outer, last = fields_on(request, path)
        except ValueError as error:
            raise ValueError(f"`ignore` names the unknown field {path!r}: {error}") from None
        within = ignored
        for field in outer:
            within = within.setdefault(field.number, {})
        within[last.number] = None
    return ignored


def _left_out(message: Any, named: set[str], prefix: str) -> Iterator[str]:
    """Yields the paths of the fields that are not named, neither whole nor in all their parts."""
    for field in message.fields:
        if (path := prefix + field.name) in named:
            continue
        if not field.is_repeated and any(each.startswith(f"{path}.") for each in named):
            yield from _left_out(field.message_type, named, f"{path}.")
        else:
            yield path


def _has_unknown_fields(message: Message, ignored: Mapping[int, Any]) -> bool:
    """Whether a request has content that no template can name: a newer caller's fields, or extensions."""
    if len(UnknownFieldSet(message)):
        return True
    for field, value in message.ListFields():
        if field.is_extension:
            return True
        within = None if field.message_type is None else ignored.get(field.number, {})
        if within is not None and _has_unknown_fields(value, within):
            return True
    return False
