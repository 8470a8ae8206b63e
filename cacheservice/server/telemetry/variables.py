"""Reads the OTEL_* environment variables as OpenTelemetry's specification says.

Names of choices ignore case, an empty variable is unset, and an invalid one gets a warning and its default.
The Python SDK raises for some invalid values instead, so `normalize` runs before it reads any.
"""

import logging
import os
from typing import Final

_log = logging.getLogger(__name__)

_MAX_NUMBER: Final = 2**31 - 1
_EXPORTERS: Final = ("otlp", "none", "prometheus")
"""Prometheus needs no exporter: it scrapes http_listen."""


def _of_exporters(name: str) -> list[str]:
    return [f"OTEL_EXPORTER_OTLP_{signal}{name}" for signal in ("", "METRICS_", "TRACES_")]


_MILLISECONDS: Final = (
    *("OTEL_METRIC_EXPORT_INTERVAL", "OTEL_METRIC_EXPORT_TIMEOUT"),
    *("OTEL_BSP_SCHEDULE_DELAY", "OTEL_BSP_EXPORT_TIMEOUT"),
    *_of_exporters("TIMEOUT"),
)
_SIZES: Final = ("OTEL_BSP_MAX_QUEUE_SIZE", "OTEL_BSP_MAX_EXPORT_BATCH_SIZE")
_CHOICES: Final = {
    "OTEL_SDK_DISABLED": ("true", "false"),
    "OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE": ("cumulative", "delta", "lowmemory"),
    **dict.fromkeys(_of_exporters("PROTOCOL"), ("grpc", "http/protobuf")),
    **dict.fromkeys(_of_exporters("COMPRESSION"), ("gzip", "deflate", "none")),
}


def normalize() -> None:
    """Removes the invalid variables from the environment, and spells the others as the SDK expects."""
    for name in [each for each in os.environ if each.startswith("OTEL_")]:
        value = os.environ.pop(name).strip()
        if value and (expected := _expected(name, value)):
            _log.warning("ignoring %s=%s, which must be %s", name, value, expected)
        elif value:
            os.environ[name] = value.lower() if name in _CHOICES else value


def _expected(name: str, value: str) -> str:
    """Returns what the variable must be, or "" if it is that."""
    if name in _CHOICES:
        return "" if value.lower() in _CHOICES[name] else f"one of {', '.join(_CHOICES[name])}"
    if (
        name == "OTEL_TRACES_SAMPLER_ARG"
        and "traceidratio" in os.environ.get("OTEL_TRACES_SAMPLER", "").lower()
    ):
        return "" if _is_ratio(value) else "a number from 0 to 1"
    is_number = value.isascii() and value.isdecimal() and len(value) <= 10 and int(value) <= _MAX_NUMBER
    if name.endswith("_LIMIT"):
        return "" if is_number else "a whole number"
    if name in (*_MILLISECONDS, *_SIZES) and not (is_number and (int(value) or name.endswith("TIMEOUT"))):
        return "a number of milliseconds, such as 30000" if name in _MILLISECONDS else "a number above 0"
    return ""


def _is_ratio(value: str) -> bool:
    try:
        return 0 <= float(value) <= 1
    except ValueError:
        return False


def seconds(name: str, default: float) -> float:
    """Returns a duration, which the variable has in milliseconds. A timeout of 0 is as long as any can be."""
    value = os.environ.get(name)
    return default if value is None else (int(value) or _MAX_NUMBER) / 1_000


def of_exporter(signal: str, name: str) -> str:
    """Returns the variable that counts for an option of the exporter of "metrics" or "traces"."""
    own = f"OTEL_EXPORTER_OTLP_{signal.upper()}_{name}"
    return own if own in os.environ else f"OTEL_EXPORTER_OTLP_{name}"


def is_pushed(signal: str) -> bool:
    """Whether OTLP is among the signal's exporters. By default it is, if an endpoint is set."""
    if os.environ.get("OTEL_SDK_DISABLED") == "true":
        return False
    name = f"OTEL_{signal.upper()}_EXPORTER"
    chosen = {each.strip().lower() for each in os.environ.get(name, "").split(",")} - {""}
    if unknown := sorted(chosen.difference(_EXPORTERS)):
        _log.warning("ignoring %s in %s: a node pushes only with otlp", ", ".join(unknown), name)
    return "otlp" in chosen if chosen else of_exporter(signal, "ENDPOINT") in os.environ
