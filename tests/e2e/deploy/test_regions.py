"""The chart's values for regions."""

import json

import pytest

from cacheservice.server.auth.rules import Rules
from tests.e2e.deploy.rendering import Tool, charted, of_kind, refusal, rules, the_pod, variables
from tests.e2e.deploy.schemas import validate

PEER = "regions.name=eu,regions.peers.us.address=us.example.com:443"
NETWORK = "networkPolicy.regions[0].ipBlock.cidr=10.2.0.0/16"


def test_a_peer_gets_credentials_a_right_an_address_and_a_way_through_the_policies(tool: Tool) -> None:
    secure = "tls.enabled=true,regions.peers.us.secretName=from-us,redis.enabled=true,redis.placement=spread"
    made = charted(tool, "--set", f"{PEER},{NETWORK},{secure}")
    validate(made)
    assert variables(made)["CACHESERVICE_REGION"] == "eu"
    assert json.loads(variables(made)["CACHESERVICE_REGIONS"])["us"]["tls_key"] == "/regions/us/tls.key"
    pod, container = the_pod(made)
    [mount] = [each for each in container["volumeMounts"] if each["mountPath"] == "/regions/us"]
    [volume] = [each for each in pod["spec"]["volumes"] if each["name"] == mount["name"]]
    assert volume["secret"]["secretName"] == "from-us"

    named = {(each["kind"], each["metadata"]["name"]): each for each in made}
    common_name = named["Certificate", "cacheservice-for-us"]["spec"]["commonName"]
    [access] = of_kind(made, "Secret")
    caller = Rules(access["stringData"]["access.toml"]).caller([f"CN={common_name}"], "")
    assert caller is not None
    assert (caller.role, caller.name) == ("region", "us")

    assert [each["port"] for each in named["Service", "cacheservice-regions"]["spec"]["ports"]] == [7700]
    there = [{"ipBlock": {"cidr": "10.2.0.0/16"}}]
    assert {"to": there, "ports": [{"port": 443, "protocol": "TCP"}]} in rules(made, "egress")
    assert {"from": there, "ports": [{"port": 7700, "protocol": "TCP"}]} in rules(made, "ingress")


def test_the_memory_limit_includes_the_queues(tool: Tool) -> None:
    made = charted(tool, "--set", f"{PEER},{NETWORK},maxMemory=256MiB,settings.region_queue_bytes=1GiB")
    assert the_pod(made)[1]["resources"]["limits"]["memory"] == "1728Mi"


@pytest.mark.parametrize(
    ("values", "words"),
    [
        (PEER, "networkPolicy.regions"),
        (f"{PEER},{NETWORK},regions.name=us", "regions.name"),
        (f"{PEER},{NETWORK},tls.enabled=true", "regions.peers.us.secretName"),
    ],
)
def test_incomplete_values_are_refused(tool: Tool, values: str, words: str) -> None:
    assert words in refusal(tool, "--set", values)
