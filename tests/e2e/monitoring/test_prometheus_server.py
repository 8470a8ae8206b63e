"""A real Prometheus scrapes a real cluster, and evaluates the dashboard and the alerts."""

import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, product
from math import isnan
from pathlib import Path
from random import Random
from threading import Event, Thread
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

import grpc
import pytest
import yaml
from playwright.async_api import Page

from cacheservice import SyncClient, Tls
from cacheservice.errors import PermissionDenied, Unavailable
from cacheservice.testing import NodeProcess, free_port, wait_until
from cacheservice.testing.follower import FollowerProcess
from cacheservice.testing.postgres import Postgres
from cacheservice.testing.processes import DEADLINE_SECONDS
from cacheservice.util.certificates import Certificates
from cacheservice.v1.cache_pb2 import GET_OUTCOME_MISS, GetRequest, SetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.certificates import NAME, Authority, flags_of
from tests.e2e.deploy.rendering import MONITORING
from tests.e2e.follow.conftest import require_postgres
from tests.e2e.monitoring.drawing import drawn, lines_of
from tests.programs import installed

PATIENT = ("--forward-timeout-seconds", "20", "--replication-timeout-seconds", "20")
RULE_FILES = sorted(MONITORING.glob("*alerts.yaml"))
ALERTS = [rule for file in RULE_FILES for rule in yaml.safe_load(file.read_text())["groups"][0]["rules"]]
DASHBOARD = json.loads((MONITORING / "dashboard.json").read_text())
PANELS = {panel["title"]: [target["expr"] for target in panel["targets"]] for panel in DASHBOARD["panels"]}
RULES = f"""
nodes.certificates = ["{NAME}"]
applications.shop = {{ certificates = ["shop.test"], read = [""], write = [""] }}
applications.login = {{ certificates = ["login.test"], read = ["user:"], write = ["user:"] }}
applications.follow = {{ certificates = ["follow.test"], read = [""], write = [""], invalidate = [""] }}
regions.us.certificates = ["us.test"]
"""


class Prometheus:
    """Prometheus with the project's alerts, which scrapes the ports of each job each second."""

    def __init__(self, folder: Path, jobs: dict[str, list[int]]) -> None:
        self._address = f"127.0.0.1:{free_port()}"
        self._targets = sum(map(len, jobs.values()))
        scrapes = [
            {"job_name": job, "static_configs": [{"targets": [f"127.0.0.1:{port}" for port in ports]}]}
            for job, ports in jobs.items()
        ]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "scrape_configs": scrapes,
            "rule_files": list(map(str, RULE_FILES)),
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

    def ask(self, expression: str, **period: str) -> list[Any]:
        """The values of an expression, now or in a period. Fails with Prometheus' message if it is wrong."""
        here = expression.replace("$job", "cacheservice").replace("$__rate_interval", "10s")
        try:
            found: list[Any] = self.get("query_range" if period else "query", query=here, **period)["result"]
        except HTTPError as error:
            pytest.fail(f"{expression}: {error.read().decode()}")
        return found

    def is_up(self) -> bool:
        try:
            return len(self.get("query", query="up == 1")["result"]) == self._targets
        except HTTPError as error:
            error.close()
        except OSError:
            pass
        return False


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory, authority: Authority) -> Iterator[dict[int, NodeProcess]]:
    """Three nodes with an access file, snapshots and a peer region, by their HTTP port."""
    folder = tmp_path_factory.mktemp("nodes")
    (folder / "access.toml").write_text(RULES)
    tls = authority.issue(folder)
    common = ("--access-file", str(folder / "access.toml"), "--max-memory", "4MiB", *PATIENT)
    snapshots = ("--data-dir", str(folder / "data"), "--snapshot-seconds", "5")
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    us_address = f"127.0.0.1:{free_port()}"
    eu = region("eu", "us", us_address, authority.issue(folder / "eu", "eu.test"))
    us = region("us", "eu", addresses[0], authority.issue(folder / "us", "us.test"))
    peer = NodeProcess(
        folder, "us", "--data-dir", str(folder / "us"), listen=us_address, tls=tls, variables=us
    )
    made = {}
    for number, address in enumerate(addresses):
        port = free_port()
        flags = ("--seeds", ",".join(addresses), "--http-listen", f"127.0.0.1:{port}")
        made[port] = NodeProcess(
            folder, f"n{number}", *flags, *common, *snapshots, listen=address, tls=tls, variables=eu
        )
    try:
        for node in (*made.values(), peer):
            node.wait_ready()
        yield made
    finally:
        for node in (*made.values(), peer):
            node.kill()


def region(name: str, peer: str, address: str, tls: Tls) -> dict[str, str]:
    """The variables of a node that verifies its products, and copies them to another region."""
    link = {"address": address, "tls_ca": tls.ca, "tls_cert": tls.cert, "tls_key": tls.key}
    journal = {"journal": "second"} if "SCREENSHOT" in os.environ else {}
    return {
        "CACHESERVICE_REGION": name,
        "CACHESERVICE_REGIONS": json.dumps({peer: link}, default=str),
        "CACHESERVICE_NAMESPACES": json.dumps(
            {
                "product": {"regions": "copy", "verify": 0.5, **journal},
                "jobs": {"share": 0.1, "policy": "noeviction"},
            }
        ),
    }


@pytest.fixture(scope="module")
def follower(
    nodes: dict[int, NodeProcess], tmp_path_factory: pytest.TempPathFactory, authority: Authority
) -> Iterator[FollowerProcess]:
    require_postgres()
    mapping = tmp_path_factory.mktemp("follower") / "follow.toml"
    mapping.write_text('tables.users = {keys = ["user:{id}"], gradual_flush_seconds = 0}')
    flags = flags_of(authority.issue(mapping.parent, "follow.test"))
    with Postgres() as database:
        database.sql("CREATE TABLE users (id int PRIMARY KEY)")
        database.sql("CREATE PUBLICATION cacheservice FOR TABLE users")
        with FollowerProcess(
            database.url, mapping, next(iter(nodes.values())).address, "--repeat-after=0", *flags
        ) as made:
            made.wait_ready()
            yield made


@pytest.fixture(scope="module")
def prometheus(
    nodes: dict[int, NodeProcess],
    follower: FollowerProcess,
    tmp_path_factory: pytest.TempPathFactory,
    authority: Authority,
) -> Iterator[Prometheus]:
    """With a cluster that is in use all the time."""
    folder = tmp_path_factory.mktemp("prometheus")
    made = Prometheus(folder, {"cacheservice": list(nodes), "follow": [follower.http_port]})
    shop, login = (authority.issue(folder / name, f"{name}.test") for name in ("shop", "login"))
    is_over = Event()
    address = next(iter(nodes.values())).address
    load = Thread(target=use, args=(address, shop, login, is_over))
    load.start()
    try:
        wait_until(made.is_up, "Prometheus reaches all targets")
        yield made
    finally:
        is_over.set()
        load.join()
        made.process.terminate()
        made.process.wait(DEADLINE_SECONDS)


def use(address: str, shop: Tls, login: Tls, is_over: Event) -> None:
    """Does a bit of everything until it is over, as two services."""
    pems, random = Certificates(login).current(), Random(0)
    with (
        SyncClient(address, tls=shop, timeout=DEADLINE_SECONDS) as cache,
        grpc.secure_channel(address, grpc.ssl_channel_credentials(pems.ca, pems.key, pems.cert)) as channel,
    ):
        calls = CacheServiceStub(channel)
        for number in count():
            user, other = (f"user:{int(500 * random.random() ** 4)}" for _ in range(2))
            with maybe_unavailable():
                if calls.Get(GetRequest(key=user), timeout=DEADLINE_SECONDS).outcome == GET_OUTCOME_MISS:
                    loaded = SetRequest(key=user, value=random.randbytes(2_000), load_seconds=0.05)
                    calls.Set(loaded, timeout=DEADLINE_SECONDS)
                cache.get_or_load(other.replace("user", "product"), lambda key: key.encode(), ttl=5)
                cache.set_many({f"page:{number}": random.randbytes(8_000), "banner": b"v"})
                cache.get_many([other, f"page:{random.randint(0, number)}", "banner"])
                if number % 20 == 0:
                    with suppress(PermissionDenied):
                        cache.invalidate_tag("not allowed")
            if is_over.wait(0.01):
                return


@contextmanager
def maybe_unavailable() -> Iterator[None]:
    """Nodes that paused refuse writes for a moment, and the last test kills an owner."""
    try:
        with suppress(Unavailable):
            yield
    except grpc.RpcError as error:
        if error.code() != grpc.StatusCode.UNAVAILABLE:
            raise


def has_numbers(prometheus: Prometheus, expression: str) -> bool:
    return any(not isnan(float(each["value"][1])) for each in prometheus.ask(expression))


@pytest.mark.parametrize("title", PANELS)
def test_each_panel_has_data(prometheus: Prometheus, title: str) -> None:
    for expression in PANELS[title]:
        wait_until(partial(has_numbers, prometheus, expression.removesuffix(" or vector(0)")), expression)


def test_changes_reach_the_other_region(prometheus: Prometheus) -> None:
    [states] = PANELS["State of other regions"]
    streaming = f'{states} == 3 and on (cacheservice_region_state) {{cacheservice_region_state="streaming"}}'
    for expression in (streaming, "cacheservice_region_sent_total > 0"):
        wait_until(partial(has_numbers, prometheus, expression), expression)


def test_legends_name_nodes_though_prometheus_knows_only_addresses(prometheus: Prometheus) -> None:
    assert "{{instance}}" not in json.dumps(DASHBOARD)
    [target] = next(panel["targets"] for panel in DASHBOARD["panels"] if panel["title"] == "Journal size")

    def legends() -> set[str]:
        return {line.legend for line in lines_of(target, partial(last_minutes, prometheus, int(time.time())))}

    wait_until(lambda: legends() == {"n0", "n1", "n2"}, "the legend has the ids of the nodes")


def test_the_panels_fill_the_grid_once() -> None:
    places = [panel["gridPos"] for panel in DASHBOARD["panels"]]
    cells = [(at["x"] + x, at["y"] + y) for at in places for x, y in product(range(at["w"]), range(at["h"]))]
    assert sorted(cells) == list(product(range(24), range(len(cells) // 24)))


@pytest.mark.soak
async def test_the_picture_has_a_named_line_for_each_query(
    prometheus: Prometheus, browser_page: Page, tmp_path: Path
) -> None:
    """For the picture in the documentation, it waits for the data of a minute."""
    seconds = 60 if "SCREENSHOT" in os.environ else 2
    for target in (target for panel in DASHBOARD["panels"] for target in panel["targets"]):
        wait_until(partial(has_line, prometheus, target, seconds), target["expr"], DEADLINE_SECONDS + seconds)
    end = int(time.time())
    start = min(int(each["values"][0][0]) for each in last_minutes(prometheus, end, "up"))
    await browser_page.set_viewport_size({"width": 1_300, "height": 700})
    await browser_page.set_content(drawn(DASHBOARD, partial(last_minutes, prometheus, end), start, end))
    assert await browser_page.locator("h2").all_text_contents() == list(PANELS)
    for legend in await browser_page.locator("ul").all():
        names = await legend.locator("li").all_text_contents()
        assert all(names)
        assert len(set(names)) == len(names)
    await browser_page.screenshot(path=os.environ.get("SCREENSHOT", tmp_path / "all.png"), full_page=True)


def last_minutes(prometheus: Prometheus, end: int, expression: str) -> list[Any]:
    return prometheus.ask(expression, start=str(end - 600), end=str(end), step="1")


def has_line(prometheus: Prometheus, target: dict[str, Any], seconds: int) -> bool:
    lines = lines_of(target, partial(last_minutes, prometheus, int(time.time())))
    return any(len(line.values) >= seconds for line in lines)


@pytest.mark.parametrize("rule", ALERTS, ids=lambda rule: str(rule["alert"]))
def test_each_alert_is_silent_and_asks_for_what_there_is(
    prometheus: Prometheus, rule: dict[str, Any]
) -> None:
    for metric in re.findall(r"\b(?!kube_)[a-z_]+(?=\{)", rule["expr"]):
        if metric == "cacheservice_redis_refused_total":
            continue  # Its first series would fire the alert.
        wait_until(lambda metric=metric: has_numbers(prometheus, metric), metric)  # type: ignore[misc]
    # On a busy machine, event loops are late, and now and then a scrape fails or a node is suspected.
    may_hold = rule["alert"] == "CacheserviceEventLoopLate"
    wait_until(lambda: prometheus.ask(rule["expr"]) == [] or may_hold, "the alert is silent")


def test_promtool_accepts_alerts_and_metrics(nodes: dict[int, NodeProcess]) -> None:
    subprocess.run([installed("promtool", "prometheus"), "check", "rules", *RULE_FILES], check=True)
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
