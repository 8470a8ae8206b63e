"""How values are spelled in the templates of keys and tags, and how those are escaped and shortened.

`cached`, the adapters and `cacheservice follow` must arrive at the same names, so they all use `spell`. Other
languages follow clients/conformance/vectors/keys.json.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from numbers import Number
from pathlib import PurePath
from string import Formatter
from typing import Any, Final
from uuid import UUID, uuid4

from cacheservice.limits import MAX_KEY_BYTES, MAX_TAG_BYTES
from cacheservice.util.interruptions import raise_if_interrupted
from cacheservice.util.text import truncate

MAX_SPELLED_BYTES: Final = 1024
"""Maximum size of a shortened key. With another size, a program would not invalidate an older one's keys."""
_HASH_MARK: Final = "#"
_HASH_BYTES: Final = 64
_MAX_CHARACTER_BYTES: Final = 4
_MAX_UNHASHED_BYTES: Final = MAX_SPELLED_BYTES - _MAX_CHARACTER_BYTES
"""Maximum size of a key without a hash, in bytes. Keys with a hash are longer, so the two never collide."""
_SEPARATOR: Final = ":"
_MARKED: Final = re.compile(r"None|'.*|\w+\(.*\)|", re.DOTALL)
"""Text forms of values other than str. A str that looks like one of them is quoted."""
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_HASH_ROOM: Final = 65 + 4
"""Bytes kept free for a hash. Hashed keys are longer than all others, so the two never collide."""

_ADDRESSES: Final = (IPv4Address, IPv4Network, IPv6Address, IPv6Network)
SCALARS: Final = (str, bytes, Number, UUID, date, time, timedelta, PurePath, *_ADDRESSES)
"""Types within which different values are always spelled differently."""
_UUID: Final = re.compile(r"^(\w{8})(\w{4})(\w{4})(\w{4})(\w{12})$")
FORMATS: Final[dict[str, Callable[[str], str]]] = {
    "text": str,
    "lower": str.lower,
    "hex": lambda text: text.removeprefix("\\x").replace("-", ""),
    "date": lambda text: text.partition(" ")[0],
    "uuid": lambda text: _UUID.sub(r"\1-\2-\3-\4-\5", text.removeprefix("\\x")),
}
"""The formats of placeholders besides YES/NO. Each takes a value as PostgreSQL prints it."""
_BASE_VALUES: Final[dict[type, Callable[[Any], object]]] = {
    bool: bool,
    int: int.__int__,
    str: str.__str__,
    float: float.__float__,
    Decimal: Decimal,
    UUID: lambda value: UUID(int=value.int),
    datetime: lambda value: datetime.combine(value, value.timetz()),
    date: lambda value: date(value.year, value.month, value.day),
    time: lambda value: time(value.hour, value.minute, value.second, value.microsecond, value.tzinfo),
    bytes: lambda value: bytes(memoryview(value)),
    bytearray: bytes,
    memoryview: bytes,
}
"""Copies an instance of a subclass, which may print differently, to the base class."""
_UUID_DIGITS: Final = re.compile(r"[0-9a-f]{32}")
_PADDED_FRACTION: Final = re.compile(r"[-0-9: ]+\.[0-9]*0")
_MAX_EXPONENT: Final = 1_000
"""Larger numbers keep their exponent, so that a short argument cannot make a huge key."""


def spell(value: Any, form: str = "") -> str:
    """Returns the text of a value in the placeholder `{name:form}`.

    An enum is spelled as its value, a subclass as its base class, and bytes in hexadecimal. `form` is one of
    FORMATS, two words such as "yes/no" for a boolean, or a format of Python. Raises TypeError or ValueError
    if it does not apply to the value.
    """
    if not form and type(value) in (int, str):
        return str(value)
    base = _base_value(value)
    if base is None:
        return "None"
    if not form:
        return base.hex() if isinstance(base, bytes) else str(base)
    if form in FORMATS:
        return FORMATS[form](_database_text(base))
    if form.count("/") == 1 and isinstance(base, int) and base in (0, 1):
        return form.split("/")[not base]
    return format(value, form)


def spell_column(text: str | None, form: str) -> set[str]:
    """Returns the spellings of a column's value, given as PostgreSQL prints it.

    An application may hold a CHAR with or without its padding, 1.5 for 1.50, and a UUID for the 32
    digits that Django and SQLAlchemy store in MySQL.
    """
    if text is None:
        return {spell(None)}
    if "/" in form:
        return {spell(text == "t", form)}
    texts = {text, _unpadded(text)}
    if form != "uuid" and _UUID_DIGITS.fullmatch(text):
        texts.add(FORMATS["uuid"](text))
    return {spell(each, form) for each in texts}


def spell_tag(template: str, values: Mapping[str, Any]) -> list[str]:
    """Returns the tag, and the one that an f-string gives if that differs: people invalidate tags by hand."""
    tag = _TAGS.vformat(template, (), values)
    try:
        written = template.format_map(values)
    except (TypeError, ValueError) as error:
        raise_if_interrupted(error)
        return [tag]
    return [tag] if written == tag else [tag, written]


class _TagFormatter(Formatter):
    def format_field(self, value: Any, format_spec: str) -> str:
        return spell(value, format_spec)


_TAGS: Final = _TagFormatter()


def _base_value(value: Any) -> Any:
    while isinstance(value, Enum):
        value = value.value
    for kind, copy in _BASE_VALUES.items():
        if issubclass(type(value), kind):  # Not isinstance, which a lazy proxy passes.
            base = copy(value)
            if type(value) is kind or kind is float or value == base:
                return base
            raise TypeError(
                f"a {type(value).__name__} holds more than a {kind.__name__}: put the attributes that tell"
                " such values apart into the template"
            )
    return value


def _database_text(value: Any) -> str:
    """Returns the value as PostgreSQL prints it in UTC, without zeros at the end of a fraction."""
    if isinstance(value, bool):
        return "t" if value else "f"
    if isinstance(value, bytes):
        return "\\x" + value.hex()
    if isinstance(value, Decimal) and abs(value.adjusted()) < _MAX_EXPONENT:
        return _unpadded(format(value, "f")) if value else "0"
    if isinstance(value, float):
        return _unpadded(str(value))
    if isinstance(value, datetime) and value.utcoffset() is not None:
        return _unpadded(str(value.astimezone(UTC).replace(tzinfo=None))) + "+00"
    if isinstance(value, datetime | time):
        return _unpadded(str(value))
    if isinstance(value, timedelta) or not isinstance(value, SCALARS):
        raise TypeError(f"the formats {', '.join(FORMATS)} do not apply to a {type(value).__name__}")
    return str(value)


def _unpadded(text: str) -> str:
    if text.endswith("0") and _PADDED_FRACTION.fullmatch(text):
        return text.rstrip("0").removesuffix(".")
    return text.rstrip(" ")


@dataclass(frozen=True, slots=True)
class KeyLayout:
    """The literal texts of a key template, between which its fields go.

    The character that ends a field is escaped within it, so every key can be parsed in only one way.
    """

    literals: tuple[str, ...]
    escaped: re.Pattern[str]
    separators: str
    """The characters that end fields, and so occur in none."""

    @classmethod
    def of(cls, texts: Iterable[str]) -> KeyLayout:
        literals = list(texts)
        ends = {"%"}
        for position in range(1, len(literals) - 1):
            end = next((c for c in literals[position] if not c.isalnum() and c != "%"), None)
            if end is None:
                literals[position] += _SEPARATOR
            ends.add(end or _SEPARATOR)
        escaped = re.compile(f"[{re.escape(''.join(sorted(ends)))}\ud800-\udfff]")
        return cls(tuple(literals), escaped, "".join(sorted(ends - {"%"})))

    def join(self, fields: Iterable[str]) -> str:
        key = self.literals[0]
        for position, text in enumerate(fields, 1):
            key += self.escaped.sub(_escape, text) + self.literals[position]
        return key


def quote_if_ambiguous(text: str) -> str:
    """Quotes a str argument that looks like a value of another type, such as "None"."""
    return f"'{text}'" if _MARKED.fullmatch(text) else text


def escape_surrogates(text: str) -> str:
    """Escapes the characters that UTF-8 cannot express, as in a key."""
    return text if text.isascii() else _SURROGATE.sub(_escape, text)


def _escape(match: re.Match[str]) -> str:
    return "".join(f"%{byte:02X}" for byte in match[0].encode(errors="surrogatepass"))


def bounded(key: str) -> str:
    """Returns the key, or its beginning and a hash if it is too long."""
    data = key.encode(errors="surrogatepass")
    if len(data) <= _MAX_UNHASHED_BYTES:
        return key
    begin = truncate(key, MAX_SPELLED_BYTES - _HASH_BYTES - len(_HASH_MARK))
    return f"{begin}{_HASH_MARK}{_digest(data)}"


def _digest(data: bytes) -> str:
    import hashlib  # Few keys need it, and it is slow to import.

    return hashlib.sha256(data).hexdigest()


def shorten(text: str, max_bytes: int = MAX_SPELLED_BYTES) -> str:
    """Returns a key or tag of at most `max_bytes`: the text itself, or its prefix and a hash of the whole."""
    longest = max_bytes - _HASH_ROOM
    if text.isascii() and len(text) <= longest:
        return text
    data = text.encode(errors="surrogatepass")
    if len(data) <= longest:
        return text
    return f"{truncate(text, longest)}#{_digest(data)}"


_THROWAWAY = "#throwaway-"


def throwaway_key(key: str) -> str:
    """Returns a key for a load whose value nobody may share, but that needs a permit.

    It begins like `key`, so it has the same origin and is within the same rights.
    """
    return shorten(f"{key}{_THROWAWAY}{uuid4().hex}", MAX_KEY_BYTES)


def original_key(key: str) -> str:
    """Returns the key for which a `throwaway_key` stands, unless that was shortened; any other as it is."""
    return key.rpartition(_THROWAWAY)[0] or key


def bounded_tag(tag: str) -> str:
    """Returns a tag that nodes accept, by a rule that every language can follow."""
    tag = tag.replace("\0", "%00")
    return tag if len(tag.encode()) <= MAX_TAG_BYTES else shorten(tag, MAX_TAG_BYTES)


def shorten_tag(tag: str) -> str:
    """Returns the tag, shortened with a hash if it is too long, and without characters that nodes reject."""
    printable = tag if tag.isprintable() else ascii(tag)
    return printable if len(printable.encode()) <= MAX_TAG_BYTES else shorten(printable, MAX_TAG_BYTES)
