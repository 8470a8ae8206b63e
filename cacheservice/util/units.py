"""Durations and sizes as people write them in flags and settings."""

import re

A_DURATION = "a number of seconds or a duration such as 500ms, 5m, 1h30m or 7d"
A_SIZE = "a size such as 512MiB or 2Gi"

_SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3_600, "d": 86_400}
_NUMBER = r"(?:\d+(?:\.\d+)?|\.\d+)"
_DURATION_PART = rf"({_NUMBER})({'|'.join(_SECONDS)})"


def parse_duration(text: str) -> float:
    """Returns the seconds in "90", "1.5m" or "1m30s". Raises ValueError for other text."""
    if re.fullmatch(f"(?:{_DURATION_PART})+", text):
        return sum(float(number) * _SECONDS[unit] for number, unit in re.findall(_DURATION_PART, text))
    return float(text)


def format_duration(seconds: float) -> str:
    """Formats seconds as `parse_duration` reads them, such as "1h30m"; to about two digits below a minute."""
    if seconds < _SECONDS["m"]:
        return f"{round(seconds, 3 if seconds < 1 else 1):g}s"
    rest, text = round(seconds), ""
    for unit in "dhms":
        count, rest = divmod(rest, int(_SECONDS[unit]))
        text += f"{count}{unit}" if count else ""
    return text


def normalize_size(value: object) -> object:
    """Prepares a size for pydantic's ByteSize: Kubernetes' 512Mi and 2G become 512MiB and 2GB.

    Raises ValueError for text such as "1,5GiB", which ByteSize would read as one byte.
    """
    if not isinstance(value, str):
        return value
    size = re.fullmatch(rf"(?i){_NUMBER} *(?:([kmgtp]i?)|[a-z]*)", value.strip())
    if size is None:
        raise ValueError(f"must be {A_SIZE}")
    return f"{size[0]}B" if size[1] else size[0]
