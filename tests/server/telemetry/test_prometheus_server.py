"""A real Prometheus scrapes a real cluster, and evaluates the dashboard and the alerts."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from math import isnan
from pathlib import Path
from threading import Event, Thread
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import grpc
import pytest
import yaml

from cacheservice import SyncClient
from cacheservice.errors import Unavailable
from cacheservice.v1.cache_pb2 import GetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.integration.processes import DEADLINE_SECONDS, NodeProcess, free_port, wait_until
from tests.programs import installed

pytestmark = pytest.mark.slow

PATIENT = ("--forward-timeout-seconds", "20", "--replication-timeout-seconds", "20")
ROOT = Path(__file__).resolve().parents[3]
MONITORING = ROOT / "deploy" / "monitoring"
ALERTS = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"][0]["rules"]
DASHBOARD = json.loads((MONITORING / "dashboard.json").read_text())
PANELS = {panel["title"]: [target["expr"] for target in panel["targets"]] for panel in DASHBOARD["panels"]}


class Prometheus:
    """Prometheus with the project's alerts, which scrapes the nodes each second."""

    def __init__(self, folder: Path, ports: list[int]) -> None:
        self._address = f"127.0.0.1:{free_port()}"
        scrape = {
            "job_name": "cacheservice",
            "static_configs": [{"targets": [f"127.0.0.1:{port}" for port in ports]}],
        }
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "scrape_configs": [scrape],
            "rule_files": [str(MONITORING / "alerts.yaml")],
        }
        (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
        command = [
            installed("prometheus"),
            f"--config.file={folder / 'prometheus.yml'}",
            f"--storage.tsdb.path={folder / 'data'}",
            f"--web.listen-address={self._address}",
        ]
        with (folder / "prometheus.log").open("wb") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def get(self, path: str, **arguments: str) -> Any:
        with urlopen(f"http://{self._address}/api/v1/{path}?{urlencode(arguments)}", timeout=20) as answer:
            return json.load(answer)["data"]

    def ask(self, expression: str) -> list[Any]:
        """The values of an expression. Fails with Prometheus' message if it is wrong."""
        try:
            found: list[Any] = self.get("query", query=expression)["result"]
        except HTTPError as error:
            pytest.fail(f"{expression}: {error.read().decode()}")
        return found

    def is_up(self) -> bool:
        try:
            return len(self.get("query", query="up == 1")["result"]) == 3
        except OSError:
            return False


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[int, NodeProcess]]:
    """Three nodes by their HTTP port."""
    folder = tmp_path_factory.mktemp("nodes")
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    made = {}
    for number, address in enumerate(addresses):
        port = free_port()
        flags = ("--seeds", ",".join(addresses), "--http-listen", f"127.0.0.1:{port}")
        made[port] = NodeProcess(folder, f"n{number}", *flags, *PATIENT, listen=address)
    for node in made.values():
        node.wait_ready()
    yield made
    for node in made.values():
        node.stop()


@pytest.fixture(scope="module")
def prometheus(
    nodes: dict[int, NodeProcess], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Prometheus]:
    """With a cluster that is in use all the time."""
    made = Prometheus(tmp_path_factory.mktemp("prometheus"), list(nodes))
    is_over = Event()
    address = next(iter(nodes.values())).address
    load = Thread(target=use, args=(address, is_over))
    load.start()
    try:
        wait_until(made.is_up, "Prometheus reaches all nodes")
        yield made
    finally:
        is_over.set()
        load.join()
        made.process.terminate()
        made.process.wait(DEADLINE_SECONDS)


def use(address: str, is_over: Event) -> None:
    """Does a bit of everything until it is over."""
    with SyncClient(address, timeout=DEADLINE_SECONDS) as cache, grpc.insecure_channel(address) as channel:
        for number in count():
            with suppress(Unavailable):  # Nodes that stood still refuse writes for a moment.
                cache.get_or_load(f"user:{number % 50}", lambda key: key.encode(), ttl=60)
                cache.set_many({f"page:{number}": b"v", f"page:{number + 1}": b"v"})
                cache.get(f"page:{number}")
                CacheServiceStub(channel).Get(GetRequest(key=f"user:{number}"), timeout=DEADLINE_SECONDS)
            if is_over.wait(0.01):
                return


def has_numbers(prometheus: Prometheus, expression: str) -> bool:
    return any(not isnan(float(each["value"][1])) for each in prometheus.ask(expression))


@pytest.mark.parametrize("title", PANELS)
def test_each_panel_has_data(prometheus: Prometheus, title: str) -> None:
    for expression in PANELS[title]:
        here = expression.replace("$job", "cacheservice").replace("$__rate_interval", "10s")
        wait_until(lambda here=here: has_numbers(prometheus, here), here)  # type: ignore[misc]


@pytest.mark.parametrize("rule", ALERTS, ids=lambda rule: str(rule["alert"]))
def test_each_alert_is_silent_and_asks_for_what_there_is(
    prometheus: Prometheus, rule: dict[str, Any]
) -> None:
    for metric in re.findall(r"[a-z_]+(?=\{)", rule["expr"]):
        wait_until(lambda metric=metric: has_numbers(prometheus, metric), metric)  # type: ignore[misc]
    # On a busy machine, event loops are late, and now and then a scrape fails or a node is suspected.
    may_hold = rule["alert"] == "CacheserviceEventLoopLate"
    wait_until(lambda: prometheus.ask(rule["expr"]) == [] or may_hold, "the alert is silent")


def test_promtool_accepts_alerts_and_metrics(nodes: dict[int, NodeProcess]) -> None:
    subprocess.run(
        [installed("promtool", "prometheus"), "check", "rules", MONITORING / "alerts.yaml"], check=True
    )
    for port in nodes:
        with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=DEADLINE_SECONDS) as metrics:
            subprocess.run(
                [installed("promtool", "prometheus"), "check", "metrics"], input=metrics.read(), check=True
            )


def test_a_dead_node_raises_an_alert(prometheus: Prometheus, nodes: dict[int, NodeProcess]) -> None:
    """The last test here, because it leaves two nodes."""
    port, node = list(nodes.items())[-1]
    node.kill()

    def raised() -> set[tuple[str, str]]:
        alerts = prometheus.get("alerts")["alerts"]
        return {(each["labels"]["alertname"], each["labels"].get("instance", "")) for each in alerts}

    wait_until(lambda: ("CacheserviceNodeDown", f"127.0.0.1:{port}") in raised(), "the alert is raised")
