"""compose.yaml and the README's `docker run` line, without Docker.

A container is a process in a network namespace, with the image's environment and its own /etc/hosts.
"""

import re
import shlex
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import yaml

from cacheservice import SyncClient
from cacheservice.server.config import Settings
from cacheservice.testing import NodeProcess, wait_until
from cacheservice.util.setting_names import variable_of
from tests.documents import ROOT, blocks_of
from tests.e2e.deploy.rendering import image_steps, image_variables
from tests.e2e.network import NetworkOfHosts, require_privileges

SERVICES = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
[DOCKER_RUN] = [
    command
    for block in blocks_of(ROOT / "README.md")
    for command in block.commands
    if command.startswith("docker run")
]
SINGLE_NODE = {
    "command": DOCKER_RUN[DOCKER_RUN.index("serve ") :],
    "environment": {},
    "ports": re.findall(r"-p (\S+)", DOCKER_RUN),
}


@pytest.mark.parametrize("service", [*SERVICES.values(), SINGLE_NODE], ids=[*SERVICES, "docker run"])
def test_nodes_listen_on_the_published_ports(
    service: Mapping[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    flags = {
        variable_of(name.replace("-", "_")): value
        for name, value in re.findall(r"--(\S+) (\S+)", service["command"])
    }
    for name, value in (image_variables() | service["environment"] | flags).items():
        monkeypatch.setenv(name, value)
    settings = Settings()
    for published, address in zip(service["ports"], (settings.listen, settings.http_listen), strict=True):
        interface, _, port = published.split(":")
        assert interface == "127.0.0.1"
        assert address in (f"[::]:{port}", f"0.0.0.0:{port}")


def test_the_services_need_no_compiler_and_do_not_run_as_root() -> None:
    [target] = {service["build"]["target"] for service in SERVICES.values()}
    steps = image_steps(target)
    assert "-slim" in steps[0]
    assert [step for step in steps if re.search("--from|gcc|HATCH_BUILD|LD_PRELOAD", step)] == []
    assert steps[-1] == image_steps()[-1] == "USER 10001:10001"


@pytest.mark.soak
@pytest.mark.network
def test_the_services_form_a_healthy_cluster_that_survives_a_crash(tmp_path: Path) -> None:
    require_privileges()
    with closing(NetworkOfHosts(len(SERVICES))) as network, ExitStack() as stack:
        hosts = tmp_path / "hosts"
        hosts.write_text("".join(f"{network.ip(host)} {name}\n" for host, name in enumerate(SERVICES, 1)))
        mount = ("sh", "-ec", 'mount --bind "$0" /etc/hosts; exec "$@"', str(hosts))
        nodes, probes = [], []
        for host, (name, service) in enumerate(SERVICES.items(), 1):
            inside = ("ip", "netns", "exec", network.namespace(host), "unshare", "--mount", *mount)
            flags = shlex.split(service["command"].removeprefix("serve "))
            variables = image_variables(service["build"]["target"]) | service["environment"]
            nodes.append(NodeProcess(tmp_path, name, *flags, listen=None, variables=variables, prefix=inside))
            stack.callback(nodes[-1].kill)
            probes.append([*inside, sys.executable, *service["healthcheck"]["test"][2:]])
        for node in nodes:
            node.wait_ready()
        wait_until(lambda: not any(subprocess.run(probe).returncode for probe in probes), "all are healthy")

        # Like Docker's host, this process cannot resolve the names of the services.
        with SyncClient(network.address(1), routing="proxy", timeout=60) as cache:
            values = {f"user:{number}": b"Ada" for number in range(30)}
            for key, value in values.items():
                assert cache.set(key, value).replicas == 2
            nodes[2].kill()
            assert cache.get_many(list(values)) == values
