"""What docs/operations/monitoring.md needs of the manifests and the Helm chart."""

import json
from pathlib import Path

import pytest
from jsonschema import ValidationError

from tests.e2e.deploy.rendering import (
    CHART,
    K8S,
    Object,
    Tool,
    charted,
    kustomized,
    of_kind,
    overlaid,
    rules,
    settings,
    the_pod,
    variables,
    with_prefix,
)
from tests.e2e.deploy.schemas import validate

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


def test_allowed_scrapers_are_configurable_and_an_empty_list_allows_none(tool: Tool) -> None:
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
    assert rules(by_helm, "egress", "cacheservice-nodes") == rules(by_kustomize, "egress")


@pytest.mark.parametrize(
    ("value", "kind", "field"),
    [("podMonitor", "PodMonitor", "podMetricsEndpoints"), ("serviceMonitor", "ServiceMonitor", "endpoints")],
)
def test_the_operator_scrapes_each_pod_once(tool: Tool, value: str, kind: str, field: str) -> None:
    drop = {"action": "labeldrop", "regex": "container"}
    common = {"enabled": True, "namespace": "monitoring", "additionalLabels": {"release": 1}}
    own = {"scrapeTimeout": "5s", "relabelings": [drop], "metricRelabelings": [drop]}
    metrics = {value: common | own, "prometheusRule": common, "dashboard": common}
    made = charted(tool, "--set-json", f"metrics={json.dumps(metrics)}")
    validate(made)
    [monitor] = of_kind(made, kind)
    assert (monitor["metadata"]["namespace"], monitor["metadata"]["name"]) == (
        "monitoring",
        "cacheservice.shop",
    )
    assert monitor["metadata"]["labels"]["release"] == "1"
    assert monitor["spec"]["namespaceSelector"] == {"matchNames": ["shop"]}
    [endpoint] = monitor["spec"][field]
    job, instance, last = endpoint["relabelings"]
    assert (job["targetLabel"], job["replacement"], last) == ("job", "shop/cacheservice", drop)
    assert (instance["targetLabel"], instance["sourceLabels"]) == ("instance", ["__meta_kubernetes_pod_name"])

    selected, container = the_pod(made)
    port_name = endpoint["port"]
    if kind == "ServiceMonitor":
        ports = [(each, port) for each in of_kind(made, "Service") for port in each["spec"]["ports"]]
        [(selected, port_name)] = [
            (each, port["targetPort"]) for each, port in ports if port["name"] == port_name
        ]
        assert selected["spec"]["publishNotReadyAddresses"]
    assert monitor["spec"]["selector"]["matchLabels"].items() <= selected["metadata"]["labels"].items()
    assert {"name": port_name, "containerPort": PORT} in container["ports"]
    assert {"podSelector": PROMETHEUS, "namespaceSelector": MONITORING} in scrapers(made)

    endpoint["intervall"] = "1s"
    with pytest.raises(ValidationError, match="intervall"):
        validate([monitor])


def test_each_release_has_a_dashboard_of_its_own(tool: Tool) -> None:
    source = json.loads((CHART / "monitoring/dashboard.json").read_text())
    names = set()
    for namespace in ("shop", "blog"):
        made = charted(tool, "--namespace", namespace, "--set", "metrics.dashboard.enabled=true")
        [config] = [each for each in made if each["metadata"]["labels"].get("grafana_dashboard") == "1"]
        [(file, text)] = config["data"].items()
        dashboard = json.loads(text)
        assert dashboard["panels"] == source["panels"]
        assert dashboard["templating"]["list"][1]["current"]["value"] == f"{namespace}/cacheservice"
        names |= {file, dashboard["uid"], dashboard["title"]}
    assert len(names) == 6


def test_hits_can_be_verified_in_all_namespaces_or_in_one(tool: Tool) -> None:
    own = {"verify": 0.00001, "verify_grace_seconds": 30, "verify_loads_per_second": 0.5}
    flags = ("--set-json", f"settings.namespaces.user={json.dumps(own)}", "--set", "settings.verify=0.001")
    made = settings(charted(tool, *flags))
    assert made.namespace("other").verify == 0.001
    assert made.namespace("user").model_dump(include=set(own)) == own
