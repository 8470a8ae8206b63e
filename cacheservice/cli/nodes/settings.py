"""Loads a node's settings. A mistake is reported with its flag, variable or file, and with what is valid."""

import json
import os
import re
import tomllib
from collections.abc import Callable, Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import ByteSize, ValidationError

from cacheservice.server.config import (
    INSTEAD_OF_HOST,
    SIZES,
    TABLES,
    NamespaceSettings,
    RegionSettings,
    Settings,
)
from cacheservice.util.setting_names import ENV_PREFIX, flag_of, variable_of
from cacheservice.util.text_files import NotText, decode_text
from cacheservice.util.units import A_DURATION, A_SIZE

_CLIENT_VARIABLES = ("TARGET", "TLS_TOKEN")
"""Environment variables, without their prefix, that client commands read and that are not node settings."""
_SIMILARITY = 0.75
_KUBERNETES_SERVICE_VARIABLE = re.compile(
    r"(?:\w+_)?(?:SERVICE_HOST|SERVICE_PORT(?:_\w+)?|PORT_\d+_(?:TCP|UDP|SCTP)(?:_(?:PROTO|PORT|ADDR))?)=.*"
    r"|(?:\w+_)?PORT=\w+://.*"
)
"""Variables that Kubernetes adds for a Service called cacheservice, or cacheservice-NAME."""

_SYNONYMS = {
    "appendonly": "journal",
    "bind": "listen",
    "dir": "data_dir",
    "maxclients": "max_connections",
    "maxmemory_policy": "policy",
    "port": "listen",
    "requirepass": "redis_password_file",
    "save": "snapshot_seconds",
    "ttl": "default_ttl_seconds",
}
"""Settings by the names that people try first, most of them from redis.conf."""
_EXPECTED = {
    "bool_parsing": "true or false",
    "byte_size": A_SIZE,
    "byte_size_unit": A_SIZE,
    "dict_type": "a table of {name}, each with its settings",
    "float_parsing": "a number",
    "greater_than": "above {gt}",
    "greater_than_equal": "at least {ge}",
    "int_from_float": "a whole number",
    "int_parsing": "a whole number",
    "less_than_equal": "at most {le}",
    "model_type": "a table of settings",
    "path_not_file": "an existing file",
    "string_pattern_mismatch": "made of letters, digits, '.', '_' and '-'",
    "string_type": "text in quotes",
    "tuple_type": "a list",
}
"""What a value must be, by pydantic's error type."""

Location = Sequence[str | int]
"""The path to a setting, such as ("namespaces", "session", "share")."""


class InvalidSettings(ValueError):
    """The settings have mistakes. The message has a line for each."""


class _Source(NamedTuple):
    """The flags, the environment or the file."""

    values: Mapping[str, Any]
    label: Callable[[str], str]
    """Returns a setting's name as the user wrote it."""

    def has(self, location: Location) -> bool:
        value: Any = self.values
        for part in location:
            if isinstance(value, dict):
                if part not in value:
                    return False
                value = value[part]
        return True


def load_settings(flags: Mapping[str, str]) -> Settings:
    """Reads the settings from the given flags, the environment and the file. Raises InvalidSettings."""
    variables = _read_variables()
    sources = [_Source(dict(flags), flag_of), _Source(variables, variable_of)]
    if file := flags.get("config") or variables.get("config"):
        contents = _read_file(Path(file), _label(("config",), sources))
        sources.append(_Source(contents, lambda name: f"{file}: {name}"))
    if any("host" in source.values for source in sources):
        raise InvalidSettings(f"{_label(('host',), sources)} is not a setting: {INSTEAD_OF_HOST}")
    try:
        return Settings(**flags)  # type: ignore[arg-type]
    except ValidationError as error:
        raise InvalidSettings(
            "\n".join(_describe(each, each["loc"], sources) for each in error.errors())
        ) from None


def format_validation_error(error: ValidationError, *, within: tuple[str, ...] = ()) -> str:
    """Describes which settings are invalid and why. `within` is the path to them in the validated object."""
    return "; ".join(_describe(each, each["loc"][len(within) :], ()) for each in error.errors())


def unknown_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Maps each unknown CACHESERVICE_ variable to the most similar setting's variable, or to ""."""
    known = [name.upper() for name in Settings.model_fields]
    found: dict[str, str] = {}
    for variable, value in environment.items():
        prefix, name = variable[: len(ENV_PREFIX)].upper(), variable[len(ENV_PREFIX) :].upper()
        if prefix != ENV_PREFIX or name in (*known, *_CLIENT_VARIABLES):
            continue
        if _KUBERNETES_SERVICE_VARIABLE.fullmatch(f"{name}={value}"):
            continue
        similar = get_close_matches(name, known, 1, _SIMILARITY)
        found[variable] = f"{ENV_PREFIX}{similar[0]}" if similar else ""
    return found


def _read_variables() -> dict[str, Any]:
    if misspelt := [
        f"{name} is not a setting; did you mean {suggestion}?"
        for name, suggestion in unknown_variables(os.environ).items()
        if suggestion
    ]:
        raise InvalidSettings("\n".join(misspelt))
    given = {name.upper(): value for name, value in os.environ.items() if value}
    names = (*Settings.model_fields, "host")
    values = {name: given[variable_of(name)] for name in names if variable_of(name) in given}
    for name, example in TABLES.items():
        if text := values.get(name):
            try:
                values[name] = json.loads(text)
            except ValueError as error:
                raise InvalidSettings(
                    f"{variable_of(name)} must be JSON such as {example}, got {text!r} ({error})"
                ) from None
    return values


def _read_file(file: Path, label: str) -> dict[str, Any]:
    if not os.path.isfile(file):  # Path.is_file raises without the right to search the folder.
        raise InvalidSettings(f"{label} must be an existing file, got {str(file)!r}")
    try:
        text = decode_text(file.read_bytes())
        return tomllib.loads(text)
    except OSError as error:
        raise InvalidSettings(f"{label}: cannot read {file}: {error.strerror}") from None
    except NotText as error:
        raise InvalidSettings(f"{file} is not valid TOML: {error}") from None
    except tomllib.TOMLDecodeError as error:
        raise InvalidSettings(f"{file} is not valid TOML: {error}{_syntax_hint(text, error)}") from None


def _syntax_hint(text: str, error: tomllib.TOMLDecodeError) -> str:
    """Suggests the right form for a line without quotes, or in the syntax of YAML or redis.conf."""
    number = re.search(r"at line (\d+)", str(error))
    line = text.split("\n")[int(number[1]) - 1 if number else -1].partition("#")[0].strip()
    parts = re.fullmatch(r"([\w-]+)[\s=:]+([\w./][^\"']*)", line)
    # Only settings are quoted: the line may come from another file, with a password.
    name = parts and _similar(parts[1], [*Settings.model_fields, *NamespaceSettings.model_fields])
    if not parts or not name or re.fullmatch(r"\S+\s*=\s*([\d.]+|true|false)", line):
        return ""
    return f'; did you mean {name} = "{parts[2]}"?'


def _describe(detail: Any, location: Location, sources: Sequence[_Source]) -> str:
    """Describes one of pydantic's errors."""
    message: str = detail["msg"].removeprefix("Value error, ")
    if not location:
        return message + _origins(message, sources)
    label, name, value = _label(location, sources), str(location[-1]), detail["input"]
    if detail["type"] == "missing":
        return f"{label} is required"
    if detail["type"] == "extra_forbidden":
        return f"{label} {_describe_unknown(name, location[0])}"
    if detail["type"] == "float_parsing" and name.endswith("_seconds"):
        message = f"must be {A_DURATION}"
    elif expected := _EXPECTED.get(detail["type"]):
        bounds = {key: _format_bound(name, bound) for key, bound in detail.get("ctx", {}).items()}
        message = f"must be {expected.format(name=name, **bounds)}"
    message = re.sub("^(Input|String) should", "must", message)
    got = f"{value:.12g}" if isinstance(value, float) else repr(value)
    return f"{label} {message}, got {got}" if message.startswith("must") else f"{label}: {message}"


def _describe_unknown(name: str, table: str | int) -> str:
    if table in TABLES and name in Settings.model_fields:
        kind = str(table).removesuffix("s")
        return f"is a setting of the node, not of a {kind}; in a file, put it above the first [table]"
    if name in NamespaceSettings.model_fields:
        return "is a setting of a namespace; put it under [namespaces.NAME]"
    fields = {"namespaces": NamespaceSettings.model_fields, "regions": RegionSettings.model_fields}
    known = list(fields.get(str(table), Settings.model_fields))
    synonym = _SYNONYMS.get(name.replace("-", "_"))
    meant = synonym if synonym in known else _similar(name, known)
    advice = f"did you mean {meant}?" if meant else "docs/reference/settings.md lists them all"
    return f"is not a setting; {advice}"


def _similar(name: str, known: Sequence[str]) -> str:
    name = name.lower().replace("-", "_").removeprefix(ENV_PREFIX.lower())
    if f"{name}_seconds" in known:
        return f"{name}_seconds"
    return next(iter(get_close_matches(name, known, 1, _SIMILARITY)), "")


def _label(location: Location, sources: Sequence[_Source]) -> str:
    """Names a setting by the source whose value counts."""
    name, *rest = (part for part in location if isinstance(part, str))
    label = next((source.label(name) for source in sources if source.has(location)), name)
    return ".".join([label, *rest])


def _origins(message: str, sources: Sequence[_Source]) -> str:
    """Lists where the settings come from that a message about several of them mentions."""
    words = dict.fromkeys(re.findall(r"\w+", message))
    labels = [_label((word,), sources) for word in words if any(word in source.values for source in sources)]
    return f" (see {', '.join(labels)})" if labels else ""


def _format_bound(name: str, bound: Any) -> str:
    if not isinstance(bound, int | float):
        return str(bound)
    return ByteSize(bound).human_readable().replace(".0", "") if name in SIZES else f"{bound:.12g}"
