"""The schema of the Helm chart's values: written by hand, but for `settings`, which are those of a node."""

import json
from pathlib import Path
from typing import Any

from cacheservice.server.config import SIZES, NamespaceSettings, Settings

FILE = Path(__file__).resolve().parents[1] / "deploy/helm/cacheservice/values.schema.json"
BOUNDS_FILE = FILE.with_name("bounds.json")
CHOSEN_BY_CHART = frozenset(
    {
        *(
            "node_id",
            "cluster_id",
            "listen",
            "advertise",
            "seeds",
            "health_listen",
            "http_listen",
            "redis_listen",
            "redis_advertise",
            "redis_placement",
            "redis_password_file",
            "open_grpc",
            "failure_domain",
            "zone",
            "ordinal",
            "region",
            "regions",
        ),
        *("tls_cert", "tls_key", "tls_ca", "tls_server_name", "access_file", "data_dir"),
        *("memory_limit", "max_memory"),
    }
)
"""Settings that follow from the pod, or from other values."""
_NOT_IN_PODS = frozenset({"config", "workers"})
_KEPT = ("type", "enum", "pattern", "anyOf", "additionalProperties", "items", "minItems", "properties")
_BOUNDS = ("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "minLength", "maxLength")
_WORDS = {
    "minimum": "at least",
    "ge": "at least",
    "exclusiveMinimum": "above",
    "maximum": "at most",
    "le": "at most",
}


def chart_schema() -> dict[str, Any]:
    """The file's content as it should be."""
    schema: dict[str, Any] = json.loads(FILE.read_text())
    settings = Settings.model_json_schema()
    schema["properties"]["settings"]["properties"] = {
        name: _plain(field, settings["$defs"])
        for name, field in settings["properties"].items()
        if name not in CHOSEN_BY_CHART | _NOT_IN_PODS
    }
    # The container's memory follows from both, so the templates have to understand them.
    schema["properties"]["settings"]["properties"]["max_buffer_memory"] = schema["properties"]["memory"]
    return schema


def chart_bounds() -> dict[str, dict[str, float]]:
    """The bounds of the settings that may arrive as text. The templates check them."""
    fields = Settings.model_json_schema()["properties"] | NamespaceSettings.model_json_schema()["properties"]
    return {
        name: {
            _WORDS[key]: each[key]
            for each in (*field.get("anyOf", ()), field)
            for key in _WORDS
            if key in each
        }
        for name, field in fields.items()
        if name in SIZES or field.get("type") == "number"
    }


def _plain(schema: Any, definitions: dict[str, Any]) -> Any:
    """Without references, and without what only describes."""
    if isinstance(schema, list):
        return [_plain(each, definitions) for each in schema]
    if not isinstance(schema, dict):
        return schema
    if "$ref" in schema:
        return _plain(definitions[schema["$ref"].rpartition("/")[2]], definitions)
    found = {key: _plain(schema[key], definitions) for key in (*_KEPT, *_BOUNDS) if key in schema}
    if "properties" in schema:
        found["properties"] = {name: _plain(each, definitions) for name, each in schema["properties"].items()}
    return _as_helm_reads(found)


def _as_helm_reads(schema: dict[str, Any]) -> dict[str, Any]:
    """Also admits `off` from a values file, which arrives as false, and 0.1 from `--set`, which is a string.

    A schema cannot compare strings with numbers, so their exact bounds are in `chart_bounds`.
    """
    if "off" in schema.get("enum", ()):
        return {"enum": [*schema["enum"], False]}
    if schema.get("type") == "number":
        whole = "0" if schema.get("maximum", 1) < 1 else "[0-9]+"
        return schema | {"type": ["number", "string"], "pattern": rf"^{whole}\.[0-9]+$"}
    return schema


def write() -> None:
    FILE.write_text(json.dumps(chart_schema(), indent=2) + "\n")
    BOUNDS_FILE.write_text(json.dumps(chart_bounds(), indent=2) + "\n")
