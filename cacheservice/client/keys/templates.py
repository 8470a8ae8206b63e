"""The key templates of this process, and which of them has a key that several can spell.

With `user:{name}` and `user:{name}:email`, the name `ada:email` spells the key of Ada's address. That key
belongs to the template with more literal text, and a call of the other runs without the cache.
clients/conformance/PROTOCOL.md has the rule for all languages.

A process knows only its own templates. In Go and Java, a load gets only the key's text, so once two templates
have produced one key, the process loads that key without the cache for both.
"""

import logging
import re
from collections.abc import Sequence
from functools import cached_property
from typing import Any, Final

from cacheservice.client.keys.spelling import KeyLayout

DIGEST: Final = "*"
"""The name of a placeholder that an interceptor fills with a hash, which no caller can choose."""
MAX_BYTES: Final = 4 * 1024 * 1024
"""Bound of the templates that are remembered, in case a program builds them from its data."""
_OVERHEAD_BYTES: Final = 512

_log = logging.getLogger(__name__)


class TemplatePattern:
    """The keys that a template can spell, before they are shortened."""

    def __init__(self, layout: KeyLayout, names: Sequence[str]) -> None:
        self.layout, self._names = layout, names
        digests = tuple(at for at, name in enumerate(names) if name == DIGEST)
        self.identity = layout.literals, digests
        """The same for templates that differ only in the names of their fields. They share entries."""
        self.has_digest = bool(digests)
        self.start, self.end = layout.literals[0], layout.literals[-1]
        self.size = len("".join(layout.literals).encode(errors="surrogatepass"))

    def __reduce__(self) -> tuple[Any, ...]:
        """A function that is sent to another process brings its template along."""
        return _registered, (self.layout, self._names)

    def __str__(self) -> str:
        fields = [f"{{{name}}}" for name in self._names]
        return "".join(map(str.__add__, self.layout.literals, [*fields, ""]))

    def yields_to(self, other: TemplatePattern, key: str) -> bool:
        """Whether one of this template's keys belongs to the other."""
        return (
            (other.has_digest or other.size >= self.size)
            and not self.has_digest
            and other.identity != self.identity
            and other._expression.fullmatch(key) is not None
        )

    @cached_property
    def _expression(self) -> re.Pattern[str]:
        field = f"[^{re.escape(self.layout.separators)}]*" if self.layout.separators else ".*"
        fields = ["[0-9a-f]{64}" if name == DIGEST else field for name in self._names]
        literals = map(re.escape, self.layout.literals)
        return re.compile("".join(map(str.__add__, literals, [*fields, ""])), re.DOTALL)


class KeyTemplates:
    """Templates by the text that they begin with.

    It needs no lock, which a fork or a signal handler could find taken: each change is a `setdefault`, and
    readers iterate over copies.
    """

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self._by_start: dict[str, dict[object, TemplatePattern]] = {}
        self._start_sizes: dict[str | None, dict[int, None]] = {None: {}}
        """The lengths of those texts by their namespace, or under None if they end before its colon."""
        self._bytes = 0
        self._reported: set[object] = set()

    def register(self, pattern: TemplatePattern) -> None:
        """From now on, other templates leave this one's keys to it."""
        start = pattern.start
        if pattern.identity in self._by_start.get(start, ()):
            return
        if self._bytes >= MAX_BYTES:
            self._warn(None, "there are too many key templates to keep the keys of %s apart", pattern)
            return
        self._bytes += pattern.size + _OVERHEAD_BYTES
        self._by_start.setdefault(start, {}).setdefault(pattern.identity, pattern)
        namespace, colon, _ = start.partition(":")
        self._start_sizes.setdefault(namespace if colon else None, {}).setdefault(len(start))

    def is_taken(self, key: str, pattern: TemplatePattern) -> bool:
        """Whether a key that `pattern` has spelled, and that is not yet shortened, belongs to another."""
        sizes = self._start_sizes
        for size in (*sizes.get(key.partition(":")[0], ()), *sizes[None]):
            if others := self._by_start.get(key[:size]):
                for other in tuple(others.values()):
                    if other is not pattern and key.endswith(other.end) and pattern.yields_to(other, key):
                        text = "calls of %s whose arguments spell a key of %s run without the cache"
                        self._warn(other.identity, text, pattern, other)
                        return True
        return False

    def _warn(self, topic: object, text: str, *patterns: TemplatePattern) -> None:
        if topic not in self._reported:
            self._reported.add(topic)
            _log.warning(text, *patterns)


TEMPLATES: Final = KeyTemplates()
"""Those of `cached` and of the gRPC interceptors, whatever their clients, which may share a cluster."""


def _registered(layout: KeyLayout, names: Sequence[str]) -> TemplatePattern:
    TEMPLATES.register(pattern := TemplatePattern(layout, names))
    return pattern
