"""The pod of `helm test`: its command against real nodes, and its way through the network policies."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

from cacheservice.testing import NodeProcess
from tests.certificates import NAME, Authority
from tests.e2e.deploy.rendering import Object, Tool, charted, of_kind, rules, the_pod

WITH_TEST = "--set=tests.enabled=true"


def run_test(objects: list[Object], address: str, secrets: Path) -> subprocess.CompletedProcess[str]:
    """Runs the pod's command, with `address` for the Service, and a folder in `secrets` for each secret."""
    [pod] = of_kind(objects, "Pod")
    assert pod["metadata"]["annotations"]["helm.sh/hook"] == "test"
    [container] = pod["spec"]["containers"]
    [service] = [each for each in of_kind(objects, "Service") if "clusterIP" not in each["spec"]]
    local = {f"{service['metadata']['name']}:{service['spec']['ports'][0]['port']}": address}
    volumes = {
        each["name"]: secrets / each["secret"]["secretName"] for each in pod["spec"].get("volumes", ())
    }
    for mount in container.get("volumeMounts", ()):
        local |= {f"{mount['mountPath']}/{file.name}": str(file) for file in volumes[mount["name"]].iterdir()}
    variables = {each["name"]: local.get(each["value"], each["value"]) for each in container["env"]}
    command = [sys.executable, "-m", *container["command"]]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=100)


def test_the_helm_test_passes_without_tls(tool: Tool, tmp_path: Path) -> None:
    node = NodeProcess(tmp_path, "n1")
    try:
        done = run_test(charted(tool, WITH_TEST), node.address, tmp_path)
        assert done.returncode == 0, done
    finally:
        node.kill()


def test_with_tls_and_access_rules_it_passes_only_while_the_node_runs(tool: Tool, tmp_path: Path) -> None:
    made = charted(tool, WITH_TEST, "--set", f"tls.enabled=true,tls.serverName={NAME},tls.accessSecret=rules")
    tls = replace(Authority().issue(tmp_path / "cacheservice-nodes", NAME), server_name=NAME)
    (tmp_path / "access.toml").write_text(f'nodes.certificates = ["{NAME}"]')
    node = NodeProcess(tmp_path, "n1", "--access-file", str(tmp_path / "access.toml"), tls=tls)
    try:
        done = run_test(made, node.address, tmp_path)
        assert done.returncode == 0, done
    finally:
        node.kill()
    assert run_test(made, node.address, tmp_path).returncode != 0


def selects(peers: list[Object], pod: Object) -> bool:
    labels = pod["metadata"]["labels"].items()
    return any(peer["podSelector"]["matchLabels"].items() <= labels for peer in peers)


def test_the_test_pod_reaches_the_nodes_if_no_client_may_and_is_not_selected_as_a_node(tool: Tool) -> None:
    made = charted(tool, WITH_TEST, "--set-json", "networkPolicy.clients=[]")
    [pod], (node, _) = of_kind(made, "Pod"), the_pod(made)
    [ingress] = rules(made, "ingress", "cacheservice-nodes")
    [policy] = [each for each in of_kind(made, "NetworkPolicy") if selects([each["spec"]], pod)]
    egress, dns = policy["spec"]["egress"]
    assert selects(ingress["from"], pod)
    assert selects(egress["to"], node)
    assert ingress["ports"] == egress["ports"] == [{"port": 7700, "protocol": "TCP"}]
    assert {"port": 53, "protocol": "UDP"} in dns["ports"]
    for service in of_kind(made, "Service"):
        assert not service["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
