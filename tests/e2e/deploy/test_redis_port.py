"""One value of the chart, or one component, opens the Redis port to the clients of the gRPC port."""

import json
import os
from pathlib import Path

import pytest

from tests.e2e.deploy.rendering import (
    CHART,
    K8S,
    Tool,
    charted,
    kustomized,
    of_kind,
    refusal,
    rules,
    settings,
    the_pod,
    variables,
)

OPEN = "redis.enabled=true,redis.placement=spread"
PASSWORD = f"{OPEN},redis.passwordSecret.name=cache,redis.passwordSecret.key=redis-password"


def test_the_port_is_closed_unless_it_is_asked_for(tool: Tool, tmp_path: Path) -> None:
    assert "6379" not in json.dumps(of_kind(charted(tool), "Service"))
    assert settings(charted(tool)).redis_listen is None
    assert settings(charted(tool)).colocated == ()
    merged = settings(charted(tool, "--set", f"{OPEN},settings.namespaces.@db15.journal=none"))
    assert (merged.colocated, merged.redis_scripts) == (("@db15",), False)
    k8s = os.path.relpath(K8S, tmp_path)
    overlay = {"resources": [f"{k8s}/overlays/production"], "components": [f"{k8s}/components/redis"]}
    (tmp_path / "kustomization.yaml").write_text(json.dumps(overlay))
    for made in (charted(tool, "--set", OPEN), kustomized(tool, tmp_path)):
        assert (settings(made).redis_listen, settings(made).redis_placement) == ("[::]:6379", "spread")
        host, _, port = (settings(made).redis_advertise or "").partition(":")
        service, namespace, *_ = host.split(".")
        assert (port, namespace.isalpha()) == ("6379", True)
        [announced] = [each for each in of_kind(made, "Service") if each["metadata"]["name"] == service]
        assert 6379 in [each["port"] for each in announced["spec"]["ports"]]
        queues = settings(made).namespace("@db15")
        assert (queues.colocate, queues.share, queues.policy) == (True, 0.2, "noeviction")
        assert {"name": "redis", "containerPort": 6379} in the_pod(made)[1]["ports"]
        for holders in (rules(made, "ingress"), [each["spec"] for each in of_kind(made, "Service")]):
            assert [{port["port"] for port in each["ports"]} for each in holders].count({6379, 7700}) == 1


def test_opening_the_redis_port_requires_a_placement(tool: Tool) -> None:
    assert 'needs redis.placement: choose "colocated" if' in refusal(tool, "--set", "redis.enabled=true")
    chosen = "redis.enabled=true,redis.placement=colocated,settings.namespaces.@db1.colocate=false"
    colocated = settings(
        charted(tool, "--set", f"{chosen},settings.namespaces.@db15.colocate=false")
    ).colocated
    assert set(colocated) == {f"@db{number}" for number in (0, *range(2, 15))}


def test_the_certificate_has_the_hosts_that_redis_clients_verify(tool: Tool) -> None:
    made = charted(tool, "--set", "tls.enabled=true", release="blue")
    [names] = [
        each["spec"]["dnsNames"] for each in of_kind(made, "Certificate") if "dnsNames" in each["spec"]
    ]
    domains = ("", ".shop", ".shop.svc", ".shop.svc.cluster.local")
    assert names == ["cacheservice", *(f"blue-cacheservice{domain}" for domain in domains)]


@pytest.mark.parametrize(("more", "ports"), [("", {6379}), (",redis.openGrpc=true", {6379, 7700})])
def test_a_password_closes_the_grpc_port_to_clients(tool: Tool, more: str, ports: set[int]) -> None:
    made = charted(tool, "--set", PASSWORD + more)
    [rule] = rules(made, "ingress", "cacheservice-clients")
    assert {each["port"] for each in rule["ports"]} == ports
    pod, container = the_pod(made)
    [volume] = [each for each in pod["spec"]["volumes"] if "secret" in each]
    [mount] = [each for each in container["volumeMounts"] if each["name"] == volume["name"]]
    [item] = volume["secret"]["items"]
    assert (volume["secret"]["secretName"], item["key"]) == ("cache", "redis-password")
    assert variables(made)["CACHESERVICE_REDIS_PASSWORD_FILE"] == f"{mount['mountPath']}/{item['path']}"


@pytest.mark.parametrize(
    "value",
    ["redis.enabled=false", "tls.enabled=true", "networkPolicy.enabled=false", "service.type=NodePort"],
)
def test_a_password_that_would_not_protect_the_entries_is_refused(tool: Tool, value: str) -> None:
    assert "redis.passwordSecret" in refusal(tool, "--set", f"{PASSWORD},{value}")


def test_the_recommended_values_keep_sessions_and_jobs(tool: Tool) -> None:
    chosen = settings(charted(tool, "--values", str(CHART / "values-production.yaml")))
    assert chosen.colocated == ("@db15",)
    for database in map(chosen.namespace, ("@db2", "@db15")):
        assert (database.journal, database.policy) == ("write", "noeviction")
