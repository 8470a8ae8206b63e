"""Validates objects against the schemas of Kubernetes and of the Prometheus operator."""

import json
import subprocess
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import jsonschema
import kubernetes_validate

from tests.e2e.deploy.rendering import Object
from tests.programs import installed

OLDEST, NEWEST = "1.30", "1.37"
"""Versions of Kubernetes. The preStop action `sleep` is enabled by default since 1.30."""
OPERATOR = "github.com/prometheus-operator/prometheus-operator@v0.85.0"


def validate(objects: Sequence[Object], version: str = NEWEST) -> None:
    """Raises jsonschema.ValidationError, also for unknown fields. Skips the objects of cert-manager."""
    for found in objects:
        if found["apiVersion"] == "monitoring.coreos.com/v1":
            jsonschema.Draft4Validator(_operator_schema(found["kind"])).validate(found)
        elif not found["apiVersion"].startswith("cert-manager.io/"):
            _validate_once(json.dumps(found), version)


@cache
def _validate_once(text: str, version: str) -> None:
    """Each validation loads all of Kubernetes' definitions, and most objects recur in many tests."""
    kubernetes_validate.validate(json.loads(text), version, strict=True)


@cache
def _operator_schema(kind: str) -> Object:
    module = json.loads(
        subprocess.check_output([installed("go", "golang"), "mod", "download", "-json", OPERATOR])
    )
    file = Path(module["Dir"], "jsonnet/prometheus-operator", f"{kind.lower()}s-crd.json")
    [version] = json.loads(file.read_text(), object_hook=_refuse_unknown_fields)["spec"]["versions"]
    return dict(version["schema"]["openAPIV3Schema"])


def _refuse_unknown_fields(schema: Object) -> Object:
    return {"additionalProperties": False, **schema} if "properties" in schema else schema
