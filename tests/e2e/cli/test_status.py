"""`cacheservice status`, and the commands that repeat its words, against real nodes."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from cacheservice.cli.commands import status
from cacheservice.cli.main import app
from cacheservice.client import Client
from cacheservice.testing import NodeProcess, ProcessCluster, free_port, wait_until
from tests.e2e.network import NodesOnHosts, require_privileges
from tests.e2e.processes import FAILOVER, settled, wait_settled


def cli(command: str, node: NodeProcess) -> Result:
    return CliRunner().invoke(app, [*command.split(), "--target", node.address])


def test_the_survivor_of_three_says_everywhere_that_it_refuses(tmp_path: Path) -> None:
    with settled(ProcessCluster(3, *FAILOVER, folder=tmp_path)) as cluster:
        survivor, *others = cluster.nodes
        healthy = "3 of 3 nodes responded: n1, n2, n3\n\ndefault keys are served\n"
        wait_until(lambda: cli("status", survivor).stdout.endswith(healthy), "all is well")
        for node in others:
            node.pause()
        # Without clients, it waits for ever.
        outage = "default keys are not served: no majority: n2, n3 are away"
        wait_until(lambda: outage in survivor.log.read_text(), "the log has it")
        done = cli("status", survivor)
        assert done.exit_code == 1
        assert done.stdout.splitlines()[0].endswith("1 of 3 nodes responded: n1; not n2, n3")
        assert done.stdout.splitlines()[2:6] == [
            "default keys are not served",
            "  why:   no majority: n2, n3 are away",
            "  to do: wait: n1 will serve alone 15 s after a client's first request",
            "  see:   docs/operations/runbook.md#no-majority",
        ]
        report = json.loads(cli("status --json", survivor).stdout)
        assert (report["silent"], report["keys"]["default"]["served"]) == (["n2", "n3"], "none")
        for command in ("ping", "members", "stats"):
            assert f"warning: {outage}\n" in cli(command, survivor).stdout
        for node in others:
            node.resume()
        wait_until(lambda: "default keys are served again" in survivor.log.read_text(), "the log has the end")
        wait_until(lambda: cli("status", survivor).exit_code == 0, "all serve")


def test_a_node_that_waits_to_start_says_for_what(tmp_path: Path) -> None:
    seed, listen = (f"127.0.0.1:{free_port()}" for _ in range(2))
    flags = ("--journal", "write", "--data-dir", str(tmp_path / "data"), "--join-timeout-seconds", "0")
    node = NodeProcess(tmp_path, "n1", "--seeds", seed, *flags, listen=listen)
    try:
        wait_until(lambda: "not ready" in node.log.read_text(), "it waits")
        done = CliRunner().invoke(app, ["status", "--target", listen])
    finally:
        node.kill()
    assert done.exit_code == 1
    assert "journaled keys are not served\n  why:   n1 is starting: " in done.stdout
    assert seed in done.stdout


@pytest.mark.soak
def test_a_pod_that_is_pending_after_a_restart_is_named(tmp_path: Path) -> None:
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    flags = ("--data-dir", str(tmp_path / "data"), "--seeds", ",".join(addresses))
    pods = [
        NodeProcess(tmp_path, f"cache-{number}", "--ordinal", str(number), *flags, listen=address)
        for number, address in enumerate(addresses)
    ]
    try:
        wait_settled(pods)
        for pod in pods:
            pod.kill()
        for pod in pods[1:]:
            pod.restart(wait=False)
        wait_until(lambda: "warning: cache-0 does not respond" in cli("status", pods[1]).stdout, "it warns")
        done = cli("status", pods[1])
    finally:
        for pod in pods:
            pod.kill()
    assert "2 of 3 nodes responded: cache-1, cache-2; not cache-0" in done.stdout


def test_a_reply_from_before_the_wait_for_silent_nodes_is_not_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = status._ask

    async def ask_and_then_lose_the_others(client: Client, address: str, relay_to: str = "") -> object:
        reply = await ask(client, address, relay_to)
        for node in others:
            node.pause()
        wait_until(lambda: "no majority" in survivor.log.read_text(), "the survivor has noticed")
        return reply

    with settled(ProcessCluster(3, *FAILOVER, folder=tmp_path)) as cluster:
        survivor, *others = cluster.nodes
        wait_until(lambda: cli("status", survivor).exit_code == 0, "all is well")
        monkeypatch.setattr(status, "_ask", ask_and_then_lose_the_others)
        assert "default keys are not served" in cli("status", survivor).stdout
        for node in others:
            node.resume()


@pytest.mark.soak
@pytest.mark.network
def test_a_target_that_is_cut_off_does_not_pass_for_the_cluster(tmp_path: Path) -> None:
    require_privileges()
    nodes = NodesOnHosts(tmp_path, 3, *FAILOVER)
    try:
        target = nodes.nodes[0]
        wait_settled(nodes.nodes)
        nodes.network.part({1}, {2, 3})
        wait_until(lambda: nodes.views() == [{"n1"}, {"n2", "n3"}, {"n2", "n3"}], "two sides")
        wait_until(lambda: "no majority" in target.log.read_text(), "it refuses")
        done = cli("status", target)
    finally:
        nodes.stop()
    assert done.exit_code == 1
    assert "3 of 3 nodes responded" in done.stdout
    assert "default keys are served in part\n  why:   on n1: no majority: n2, n3 are away\n" in done.stdout
    assert "repair the network between n1 and n2, n3" in done.stdout
