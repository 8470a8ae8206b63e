"""The values of a call's `vary` headers, as the earlier interceptors have left them.

grpcio has two copies of a call's metadata. An interceptor changes one by passing on other call details, and
the other by wrapping the context. A handler's response may depend on either, so a key covers both.

A call's headers can be sent only once, so an interceptor that sends its own after the handler must come after
ours.
"""

from collections.abc import Sequence
from typing import Any, TypeAlias

from cacheservice.client.keys.tenants import MAX_TENANT_BYTES

Metadata: TypeAlias = Sequence[tuple[str, Any]]
Headers: TypeAlias = list[tuple[str, list[bytes]]]


def varying(names: Sequence[str], passed_on: Metadata, context: Any) -> Headers | None:
    """Returns what the digest covers, or None if the call must bypass the cache.

    `passed_on` is the metadata of the call details. A name occurs twice if the two copies disagree.
    """
    in_context = tuple(context.invocation_metadata() or ())
    headers: Headers = []
    for name in names:
        left = _values_of(name, passed_on)
        seen = left if in_context is passed_on else _values_of(name, in_context)
        if left is None or seen is None or not any(left + seen):
            return None
        if not (any(left) and any(seen)) and _was_sent(name, (*passed_on, *in_context)):
            return None  # An interceptor has removed it.
        headers.append((name, left))
        # A header that was added to the details alone gives the same key as in other languages.
        if left != seen and (seen or _is_wrapped(context)):
            headers.append((name, seen))
    return headers


def tenant_in(name: str, passed_on: Metadata, context: Any) -> str | None:
    """Returns the header's value. Of several, one may be the caller's own, so then there is no tenant."""
    match varying([name], passed_on, context):
        case [(_, [value])] if len(value) <= MAX_TENANT_BYTES and value.isascii():
            return value.decode()
    return None


def _values_of(name: str, metadata: Metadata) -> list[bytes] | None:
    """Returns None if an interceptor has set a value that is no header's, such as an object."""
    values = []
    for each, value in metadata:
        if each.lower() == name:
            if not isinstance(value, str | bytes):
                return None
            values.append(value if isinstance(value, bytes) else value.encode(errors="surrogatepass"))
    return values


def _was_sent(name: str, metadata: Metadata) -> bool:
    """Whether gRPC has made a header of that name, and no interceptor."""
    return any(pair[0] == name and pair[1] and type(pair).__name__ == "_Metadatum" for pair in metadata)


def _is_wrapped(context: object) -> bool:
    return not type(context).__module__.startswith("grpc._")
