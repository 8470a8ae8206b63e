"""The Helm chart: what it has in common with the manifests, and what it does with values."""

from __future__ import annotations

import json
import shutil
import subprocess
from operator import itemgetter
from pathlib import Path

import pytest
import yaml

from cacheservice.server.config import Settings
from tests.e2e.deploy.chart_schema import CHOSEN_BY_CHART, FILE, chart_schema
from tests.e2e.deploy.rendering import (
    CHART,
    K8S,
    Object,
    Tool,
    charted,
    helm,
    kustomized,
    of_kind,
    overlaid,
    rules,
    settings,
    the_pod,
    variables,
)

OWN_LABELS = ("app.kubernetes.io/managed-by", "app.kubernetes.io/version", "helm.sh/chart")


def compared(objects: list[Object]) -> dict[tuple[str, str], Object]:
    """The objects by kind and name, without what says only who made them, and when to replace pods."""
    config, *_ = of_kind(objects, "ConfigMap")
    name = config["metadata"]["name"]
    found = json.loads(json.dumps(objects).replace(json.dumps(name), json.dumps("cacheservice")))
    [config] = of_kind(found, "ConfigMap")
    config["metadata"]["name"] = "cacheservice"
    [stateful_set] = of_kind(found, "StatefulSet")
    stateful_set["metadata"].pop("annotations", None)
    stateful_set["spec"]["template"]["metadata"]["annotations"].pop("checksum/settings", None)
    _, container = the_pod(found)
    for field in ("env", "ports", "volumeMounts"):
        container[field].sort(key=itemgetter("name"))
    stateful_set["spec"]["template"]["spec"]["volumes"].sort(key=itemgetter("name"))
    for each in found:
        for label in OWN_LABELS:
            each["metadata"].get("labels", {}).pop(label, None)
    return {(each["kind"], each["metadata"]["name"]): each for each in found}


@pytest.mark.parametrize(
    ("overlay", "arguments"),
    [
        ("overlays/production", []),
        ("overlays/dev", ["--values", str(CHART / "values-dev.yaml")]),
        ("overlays/snapshots", ["--set", "persistence.enabled=true"]),
        (
            "tls",
            ["--set", "tls.enabled=true,networkPolicy.enabled=false,metrics.enabled=false"],
        ),
    ],
)
def test_the_chart_and_the_manifests_make_the_same(tool: Tool, overlay: str, arguments: list[str]) -> None:
    by_helm, by_kustomize = compared(charted(tool, *arguments)), compared(kustomized(tool, K8S / overlay))
    assert by_helm.keys() == by_kustomize.keys()
    for key, made in by_helm.items():
        assert made == by_kustomize[key], key
    assert variables(charted(tool, *arguments)) == variables(kustomized(tool, K8S / overlay))


@pytest.mark.parametrize("memory", ["1MiB", "300MiB", "4GiB", "40GiB"])
def test_both_derive_the_same_from_one_number(tool: Tool, tmp_path: Path, memory: str) -> None:
    size = tmp_path / "size"
    size.mkdir()
    (size / "kustomization.yaml").write_bytes(subprocess.check_output([K8S / "size.sh", memory]))
    by_helm = charted(tool, "--set", f"maxMemory={memory}")
    assert compared(overlaid(tool, tmp_path, size)) == compared(by_helm)


def test_a_size_in_another_unit_is_refused() -> None:
    done = subprocess.run([K8S / "size.sh", "4G"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert "MiB or GiB" in done.stderr


def test_lint_finds_nothing(tool: Tool) -> None:
    done = helm(tool, "lint", "--strict", str(CHART))
    assert done.returncode == 0, done.stdout


def test_the_schema_knows_the_settings_of_this_version() -> None:
    assert json.loads(FILE.read_text()) == chart_schema(), "run `make settings`"


def test_every_setting_is_a_value_or_follows_from_the_pod(tool: Tool) -> None:
    chosen = "persistence.enabled=true,tls.enabled=true,tls.accessSecret=rules"
    told = variables(charted(tool, "--set", chosen))
    assert {f"CACHESERVICE_{name.upper()}" for name in CHOSEN_BY_CHART} <= told.keys()


@pytest.mark.parametrize(
    ("value", "words"),
    [
        ("maxMemroy=1GiB", "maxMemroy"),
        ("maxMemory=1G", "maxMemory"),
        ("settings.polcy=lfu", "polcy"),
        ("settings.policy=mru", "policy"),
        ("settings.replication_factor=9", "replication_factor"),
        ("settings.namespaces.a.shar=1", "shar"),
        ("networkPolicy.client=x", "client"),
        ("metrics.scraper=x", "scraper"),
        ("extraEnv[0].nam=x", "nam"),
        ("tls.enabled=yes", "enabled"),
        ("replicas=many", "replicas"),
        ("persistence.size=4GiB", "size"),
        ("fullnameOverride=7up", "fullnameOverride"),
        ("settings.max_buffer_memory=1G", "max_buffer_memory"),
        (r"podLabels.app\.kubernetes\.io/name=x", "podLabels"),
        ("podAnnotations.headless-service=x", "podAnnotations"),
    ],
)
def test_misspelt_values_are_refused_by_name(tool: Tool, value: str, words: str) -> None:
    done = helm(tool, "template", str(CHART), "--set", value)
    assert done.returncode != 0
    assert words in done.stderr


def test_settings_of_all_kinds_arrive(tool: Tool, tmp_path: Path) -> None:
    chosen = {
        "max_value_bytes": 8_388_608,
        "max_message_bytes": "64MiB",
        "ttl_jitter": 0.1,
        "replication_factor": 3,
        "drain_seconds": 300,
        "namespaces": {"session": {"max_ttl_seconds": 86_400, "share": 0.25}},
    }
    (tmp_path / "values.yaml").write_text(yaml.safe_dump({"settings": chosen}))
    made = charted(tool, "--values", str(tmp_path / "values.yaml"))
    found, expected = settings_with_json(made), Settings(**chosen)  # type: ignore[arg-type]
    for name in chosen:
        assert getattr(found, name) == getattr(expected, name), name
    assert the_pod(made)[0]["spec"]["terminationGracePeriodSeconds"] == 330


def settings_with_json(objects: list[Object]) -> Settings:
    """As from the environment, where namespaces are JSON."""
    [config] = of_kind(objects, "ConfigMap")
    namespaces = json.loads(config["data"].pop("CACHESERVICE_NAMESPACES"))
    return settings(objects).model_copy(update={"namespaces": Settings(namespaces=namespaces).namespaces})


def test_only_changed_settings_replace_pods(tool: Tool, tmp_path: Path) -> None:
    """Neither another number of pods, nor another version of the chart with the same image."""
    template, _ = the_pod(charted(tool))
    assert the_pod(charted(tool, "--set", "replicas=9"))[0] == template
    newer = Path(shutil.copytree(CHART, tmp_path / "chart"))
    about = newer / "Chart.yaml"
    about.write_text(about.read_text().replace("\nversion: 0.1.0", "\nversion: 0.2.0"))
    made = charted(tool, chart=newer)
    assert "cacheservice-0.2.0" in str(made)
    assert the_pod(made)[0] == template
    assert the_pod(charted(tool, "--set", "settings.policy=lfu"))[0] != template


def test_who_may_call_can_be_chosen_and_nobody_is_not_everybody(tool: Tool) -> None:
    def admitted(*arguments: str) -> list[Object]:
        return rules(charted(tool, *arguments), "ingress", "cacheservice-clients")

    assert admitted()[0]["from"] == [{"podSelector": {}}]
    chosen = admitted("--set-json", 'networkPolicy.clients=[{"namespaceSelector": {}}]')
    assert chosen[0]["from"] == [{"namespaceSelector": {}}]
    assert admitted("--set-json", "networkPolicy.clients=[]") == []


def test_the_notes_name_what_was_made(tool: Tool, tmp_path: Path) -> None:
    """Helm renders them for a real cluster only, so here they are an object of a copy of the chart."""
    templates = Path(shutil.copytree(CHART, tmp_path / "chart")) / "templates"
    (templates / "_notes.tpl").write_text(
        f'{{{{ define "notes" }}}}{(templates / "NOTES.txt").read_text()}{{{{ end }}}}'
    )
    (templates / "notes.yaml").write_text('{kind: Notes, text: {{ include "notes" . | quote }}}')
    made = charted(tool, "--set", "tls.enabled=true", release="blue", chart=templates.parent)
    [notes] = [found["text"] for found in of_kind(made, "Notes")]
    assert "connect to blue-cacheservice.shop:7700 with TLS, and expect the name cacheservice." in notes
    assert "The secret blue-cacheservice-client has a certificate" in notes
    assert "  - podSelector: {}" in notes
    assert "exec blue-cacheservice-0 -- cacheservice members" in notes
    assert "port-forward blue-cacheservice-0 7710" in notes
    assert "STARTS WITH ONE POD" in notes
    assert "scale statefulset/blue-cacheservice --replicas 3" in notes

    made = charted(tool, "--set", "replicas=3,persistence.enabled=true", chart=templates.parent)
    [notes] = [found["text"] for found in of_kind(made, "Notes")]
    assert "scale statefulset" not in notes
    assert "--set replicas=5" in notes
    assert "claims are retained" in notes


@pytest.mark.parametrize("replicas", [None, 0, 3])
def test_the_manifest_has_a_number_of_pods_only_if_one_is_chosen(tool: Tool, replicas: int | None) -> None:
    chosen = [] if replicas is None else ["--set", f"replicas={replicas}"]
    [made] = of_kind(charted(tool, *chosen), "StatefulSet")
    assert made["spec"].get("replicas") == replicas
