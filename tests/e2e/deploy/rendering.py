"""Renders the manifests and the Helm chart, and finds out what a pod of them would be told."""

import json
import os
import re
import subprocess
import tomllib
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import yaml
from pydantic import ByteSize, TypeAdapter

from cacheservice.cli.nodes.serve import resolve_max_memory
from cacheservice.server.config import TABLES, Settings

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
DOCKERFILE = DEPLOY.parent / "Dockerfile"
K8S = DEPLOY / "k8s"
CHART = DEPLOY / "helm" / "cacheservice"
MONITORING = CHART / "monitoring"

_VERSION = ("--kube-version", "1.34.0")
"""Of the cluster that Helm should imagine; built with `go install` it does not know one."""

Object = dict[str, Any]
Tool = Callable[[str], str]


def kustomized(tool: Tool, folder: Path) -> list[Object]:
    return _rendered(tool("kustomize"), "build", str(folder))


def _rendered(*command: str) -> list[Object]:
    """Runs a command only once, unless it reads files outside deploy/, which a test may have changed."""
    is_constant = all(Path(word).is_relative_to(DEPLOY) for word in command[1:] if Path(word).is_absolute())
    text = (_output if is_constant else _output.__wrapped__)(*command)
    return [found for found in yaml.load_all(text, yaml.CSafeLoader) if found]


@cache
def _output(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout


def overlaid(tool: Tool, folder: Path, *components: Path, lines: str = "") -> list[Object]:
    """Renders an overlay of the production one, which it writes into the folder, with these further lines."""
    base, *others = (
        os.path.relpath(to, folder.resolve()) for to in (K8S / "overlays/production", *components)
    )
    (folder / "kustomization.yaml").write_text(f"{lines}resources: [{base}]\ncomponents: {others}\n")
    return kustomized(tool, folder)


def with_prefix(tool: Tool, folder: Path, name: str, *components: Path) -> list[Object]:
    """A second installation in a namespace, as docs/operations/kubernetes.md describes it."""
    label = f"{{pairs: {{app.kubernetes.io/instance: {name}}}, includeSelectors: true}}"
    return overlaid(tool, folder, *components, lines=f"namePrefix: {name}-\nlabels: [{label}]\n")


def charted(tool: Tool, *arguments: str, release: str = "cacheservice", chart: Path = CHART) -> list[Object]:
    """Renders the chart as for an installation in the namespace "shop"."""
    return _rendered(
        tool("helm"), "template", release, str(chart), "--namespace", "shop", *_VERSION, *arguments
    )


def refusal(tool: Tool, *arguments: str) -> str:
    """Returns the error with which the chart refuses to render."""
    done = helm(tool, "template", str(CHART), *_VERSION, *arguments)
    assert done.returncode != 0
    return done.stderr


def helm(tool: Tool, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([tool("helm"), *arguments], capture_output=True, text=True, timeout=60)


def of_kind(objects: Sequence[Object], kind: str) -> list[Object]:
    return [found for found in objects if found["kind"] == kind]


def rules(objects: Sequence[Object], direction: str, name: str = "") -> list[Object]:
    """Those for "ingress" or "egress" of all network policies, or of the one with that name."""
    policies = [each for each in of_kind(objects, "NetworkPolicy") if name in ("", each["metadata"]["name"])]
    assert policies or not name, f"there is no policy {name}"
    return [rule for policy in policies for rule in policy["spec"].get(direction, [])]


def the_pod(objects: Sequence[Object]) -> tuple[Object, Object]:
    """The template of the pods, and its container."""
    [stateful_set] = of_kind(objects, "StatefulSet")
    template = stateful_set["spec"]["template"]
    [container] = template["spec"]["containers"]
    return template, container


def variables(objects: Sequence[Object], **facts: str) -> dict[str, str]:
    """What the container of a pod finds in its environment, with these facts of the pod by their field."""
    [stateful_set] = of_kind(objects, "StatefulSet")
    template, container = the_pod(objects)
    facts = {
        "metadata.name": f"{stateful_set['metadata']['name']}-0",
        "metadata.namespace": "shop",
        "spec.nodeName": "node-1",
        "status.podIP": "10.0.0.1",
        **facts,
    }
    for kind in ("annotations", "labels"):
        facts |= {f"metadata.{kind}['{key}']": value for key, value in template["metadata"][kind].items()}
    found: dict[str, str] = {}
    for item in container["env"]:
        if "value" in item:
            # Of what stands before it in the list, and not of the ConfigMap.
            value = re.sub(
                r"\$\$|\$\((\w+)\)", lambda name: found[name[1]] if name[1] else "$", item["value"]
            )
        else:
            value = facts.get(item["valueFrom"]["fieldRef"]["fieldPath"], "")
        found[item["name"]] = value
    return imported(container, objects) | found


def imported(container: Object, objects: Sequence[Object]) -> dict[str, str]:
    """The variables that a container takes from ConfigMaps."""
    maps = {each["metadata"]["name"]: each["data"] for each in of_kind(objects, "ConfigMap")}
    sources = [maps[each["configMapRef"]["name"]] for each in container.get("envFrom", ())]
    return {name: value for source in sources for name, value in source.items()}


def image_steps(target: str | None = None) -> list[str]:
    """The Dockerfile's instructions for a stage, by default the last, after those of the stages under it."""
    stages: dict[str, list[str]] = {}
    steps: list[str] = []
    for line in DOCKERFILE.read_text().replace("\\\n", "").splitlines():
        if line.startswith("FROM "):
            words = line.split()
            steps = [*stages.get(words[1], [line])]
            stages[words[3] if "AS" in words else ""] = steps
        elif line and not line.startswith("#"):
            steps.append(line)
    return stages[target] if target else steps


def image_variables(target: str | None = None) -> dict[str, str]:
    """What the image sets for every container, but for the path of its programs."""
    settings = " ".join(step for step in image_steps(target) if step.startswith("ENV "))
    return dict(re.findall(r" (?!PATH)(\w+)=(\S+)", settings))


def built_no_trim(folder: Path) -> Path:
    """Compiles the library that the image preloads."""
    library = folder / "no_trim.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, DEPLOY / "image" / "no_trim.c"], check=True)
    return library


def memory_limit(objects: Sequence[Object]) -> int:
    """Of the container, in bytes."""
    limit = the_pod(objects)[1]["resources"]["limits"]["memory"]
    return int(TypeAdapter(ByteSize).validate_python(f"{limit}B"))


def settings(objects: Sequence[Object], **facts: str) -> Settings:
    """Those that a pod comes to, without TLS, for which it needs the files; fails where a variable is none of
    them, or its value is none for it."""
    prefix = "CACHESERVICE_"
    chosen: dict[str, Any] = {
        name.removeprefix(prefix).lower(): value
        for name, value in variables(objects, **facts).items()
        if name.startswith(prefix)
        and value
        and not name.startswith((f"{prefix}TLS_", f"{prefix}ACCESS_FILE"))
    }
    for each in of_kind(objects, "ConfigMap") if chosen.pop("config", "") else ():
        for name, value in tomllib.loads(each["data"].get("settings.toml", "")).items():
            chosen[name] = json.dumps(value)
    found = Settings(
        **{name: json.loads(value) if name in TABLES else value for name, value in chosen.items()}
    )
    return resolve_max_memory(found, None, 1 << 50)[0]
