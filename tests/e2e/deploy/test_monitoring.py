"""What docs/operations/monitoring.md needs of the manifests and the Helm chart."""

from __future__ import annotations

import json
from pathlib import Path

from tests.e2e.deploy.rendering import (
    K8S,
    Object,
    Tool,
    charted,
    kustomized,
    overlaid,
    rules,
    settings,
    the_pod,
    variables,
    with_prefix,
)

PORT = 7710
PROMETHEUS = {
    "matchExpressions": [{"key": "app.kubernetes.io/name", "operator": "In", "values": ["prometheus"]}]
}
MONITORING = {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}
COLLECTOR = {"to": [{"namespaceSelector": MONITORING}], "ports": [{"port": 4318, "protocol": "TCP"}]}
ENDPOINT = {"name": "OTEL_EXPORTER_OTLP_ENDPOINT", "value": "http://collector.monitoring:4318"}


def scrapers(objects: list[Object]) -> list[Object]:
    """Who is admitted to the HTTP port. Fails for a rule that admits everybody, or to all ports."""
    assert all(rule["from"] and rule["ports"] for rule in rules(objects, "ingress"))
    opening = [rule for rule in rules(objects, "ingress") if PORT in {each["port"] for each in rule["ports"]}]
    return [peer for rule in opening for peer in rule["from"]]


def test_by_default_prometheus_alone_reaches_the_port_which_shows_no_keys(tool: Tool, tmp_path: Path) -> None:
    for made in (charted(tool), with_prefix(tool, tmp_path, "blue")):
        assert (settings(made).http_listen, settings(made).http_keys) == (f"[::]:{PORT}", "hidden")
        assert {"name": "http", "containerPort": PORT} in the_pod(made)[1]["ports"]
        assert scrapers(made) == [
            {"podSelector": PROMETHEUS},
            {"podSelector": PROMETHEUS, "namespaceSelector": MONITORING},
        ]


def test_who_may_scrape_can_be_chosen_and_nobody_is_not_everybody(tool: Tool) -> None:
    for chosen in ([{"namespaceSelector": MONITORING}], []):
        assert scrapers(charted(tool, "--set-json", f"metrics.scrapers={json.dumps(chosen)}")) == chosen


def test_no_port_is_open_if_it_is_turned_off_or_would_be_the_only_one_unguarded(tool: Tool) -> None:
    for made in (charted(tool, "--set", "metrics.enabled=false"), kustomized(tool, K8S / "tls")):
        assert settings(made).http_listen is None
        assert not scrapers(made)
        assert PORT not in {port["containerPort"] for port in the_pod(made)[1]["ports"]}


def test_both_can_push_to_a_collector(tool: Tool, tmp_path: Path) -> None:
    values = {"extraEnv": [ENDPOINT], "networkPolicy": {"extraEgress": [COLLECTOR]}}
    (tmp_path / "values.yaml").write_text(json.dumps(values))
    by_helm = charted(tool, "--values", str(tmp_path / "values.yaml"))
    literal = f"{ENDPOINT['name']}={ENDPOINT['value']}"
    generator = [{"name": "cacheservice", "behavior": "merge", "literals": [literal]}]
    patch = json.dumps([{"op": "add", "path": "/spec/egress/-", "value": COLLECTOR}])
    patches = [{"target": {"kind": "NetworkPolicy", "name": "cacheservice-nodes"}, "patch": patch}]
    lines = f"configMapGenerator: {json.dumps(generator)}\npatches: {json.dumps(patches)}\n"
    by_kustomize = overlaid(tool, tmp_path, lines=lines)
    assert variables(by_helm)[ENDPOINT["name"]] == ENDPOINT["value"]
    assert variables(by_helm) == variables(by_kustomize)
    assert COLLECTOR in rules(by_helm, "egress")
    assert rules(by_helm, "egress") == rules(by_kustomize, "egress")
