"""HTTP responses as they are cached, and the rules of HTTP for them (RFC 9110 and 9111)."""

import json
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256

from cacheservice.util.interruptions import raise_if_interrupted

Headers = Sequence[tuple[bytes, bytes]]

_NOT_STORED = frozenset((b"no-store", b"no-cache", b"private"))
_NOT_IN_304 = frozenset((b"content-encoding", b"content-language", b"content-length", b"content-type"))


def names_of(headers: Headers) -> set[bytes]:
    """Returns the names in lower case."""
    return {name.lower() for name, _ in headers}


def values_of(headers: Headers, name: bytes) -> list[bytes]:
    """Returns the items of a header that is a list, in lower case."""
    values = b",".join(value for header, value in headers if header.lower() == name)
    return [value.strip().lower() for value in values.split(b",") if value.strip()]


def private_reason(headers: Headers, *, allow_cookies: bool = False) -> str:
    """Returns why a response with these headers is for one caller only, or "" if it is not."""
    if not allow_cookies and b"set-cookie" in names_of(headers):
        return "the response sets a cookie"
    directives = {value.partition(b"=")[0].strip() for value in values_of(headers, b"cache-control")}
    if forbidden := directives & _NOT_STORED:
        return f"the response has Cache-Control: {min(forbidden).decode()}"
    return ""


@dataclass(frozen=True, slots=True)
class StoredResponse:
    """A complete response of a route, without the headers that its dependencies add for one request."""

    status: int
    headers: Headers
    body: bytes
    takes_dependency_headers: bool
    """False if the endpoint returned a `Response`: FastAPI does not add the dependencies' headers to one."""
    reads: Sequence[bytes] = ()
    """The request headers that the application read for this response, or "*" for all."""
    state: Mapping[str, str] = field(default_factory=dict)
    """Hashes of the values in `request.state` that the endpoint has read, such as a nonce, by name."""
    created: float = field(default_factory=time.time)
    """When the response was created, in seconds since the Unix epoch."""

    def age(self) -> float:
        """Returns the age of the response in seconds."""
        return max(0.0, time.time() - self.created)

    def to_bytes(self) -> bytes:
        """Returns a line of JSON, followed by the body."""
        head = {
            "status": self.status,
            "headers": [[name.decode("latin-1"), value.decode("latin-1")] for name, value in self.headers],
            "takes_dependency_headers": self.takes_dependency_headers,
            "reads": [name.decode("latin-1") for name in self.reads],
            "state": self.state,
            "created": self.created,
        }
        return json.dumps(head).encode() + b"\n" + self.body

    @classmethod
    def from_bytes(cls, data: bytes | None) -> StoredResponse | None:
        """Parses the output of `to_bytes`. Returns None for any other data."""
        line, _, body = (data or b"").partition(b"\n")
        try:
            head = json.loads(line)
            headers = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in head["headers"]]
            reads = [name.encode("latin-1") for name in head["reads"]]
            return cls(
                head["status"],
                headers,
                body,
                head["takes_dependency_headers"],
                reads,
                head["state"],
                head["created"],
            )
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise_if_interrupted(error)
            return None

    def with_headers(self, headers: Headers) -> StoredResponse:
        """Returns the response with these headers in place of those of the same names."""
        names = names_of(headers)
        kept = [header for header in self.headers if header[0].lower() not in names]
        return replace(self, headers=[*kept, *headers])

    def without(self, name: bytes) -> StoredResponse:
        return replace(self, headers=[header for header in self.headers if header[0].lower() != name])

    def with_etag(self) -> StoredResponse:
        """Adds a weak ETag if there is none."""
        if b"etag" in names_of(self.headers):
            return self
        # The first ten bytes of gzip include the time of compression.
        content = self.body[10:] if values_of(self.headers, b"content-encoding") == [b"gzip"] else self.body
        return self.with_headers([(b"etag", b'W/"%s"' % sha256(content).hexdigest()[:32].encode())])

    def conditional(self, if_none_match: bytes) -> StoredResponse:
        """Returns a 304 if the request's If-None-Match has the ETag (RFC 9110, section 13.1.2)."""
        etag = next((value for name, value in self.headers if name.lower() == b"etag"), None)
        if self.status != 200 or etag is None:
            return self
        if if_none_match.strip() != b"*" and etag.removeprefix(b"W/") not in re.findall(
            rb'"[^"]*"', if_none_match
        ):
            return self
        headers = [header for header in self.headers if header[0].lower() not in _NOT_IN_304]
        return replace(self, status=304, headers=headers, body=b"")
