"""The followers of a database in the Helm chart, and their alerts."""

import json
from pathlib import Path

import pytest
import yaml

from tests.e2e.deploy.promtool import check_alerts
from tests.e2e.deploy.rendering import MONITORING, Tool, charted, of_kind, rules
from tests.e2e.deploy.schemas import validate

FOLLOW = {"enabled": True, "urlSecret": {"name": "db"}, "mapping": '[tables.t]\nkeys = ["t:{{{id}}}"]\n'}


@pytest.mark.parametrize("kind", ["Pod", "Service"])
def test_followers_reach_the_nodes_and_are_not_taken_for_nodes(tool: Tool, kind: str) -> None:
    values = (
        f"tls.enabled=true,metrics.{kind.lower()}Monitor.enabled=true,metrics.prometheusRule.enabled=true"
    )
    made = charted(tool, "--set-json", f"follow={json.dumps(FOLLOW)}", "--set", values)
    validate(made)
    pod = of_kind(made, "Deployment")[0]["spec"]["template"]
    selector = {"matchLabels": pod["metadata"]["labels"]}
    assert pod["metadata"]["annotations"] == {"cacheservice/mapping": FOLLOW["mapping"]}
    assert pod["spec"]["volumes"][-1]["secret"]["secretName"] == "cacheservice-client"
    assert {"podSelector": selector} in rules(made, "ingress", "cacheservice-nodes")[0]["from"]
    [monitor] = [each for each in of_kind(made, f"{kind}Monitor") if each["spec"]["selector"] == selector]
    assert '"replacement": "shop/cacheservice-follow"' in json.dumps(monitor)
    alerts = of_kind(made, "PrometheusRule")[0]["spec"]["groups"][0]["rules"]
    assert sum('job="shop/cacheservice-follow"' in alert["expr"] for alert in alerts) == 3


@pytest.mark.parametrize(
    ("changed", "fired"),
    [
        ({}, ""),
        ({"lag_seconds": "0+60x60"}, "FollowLags"),
        ({"ready": "0x60"}, "FollowLags"),
        ({"ready": "1x9 stale", "lag_seconds": "1x9 stale"}, "FollowLags"),
        ({"problems": "1x60", "flushes_total": "0+1x60"}, "FollowIncomplete FollowFlushesOften"),
    ],
)
def test_alerts_fire_only_for_an_unhealthy_follower(
    tmp_path: Path, changed: dict[str, str], fired: str
) -> None:
    healthy = {"lag_seconds": "1x60", "ready": "1x60", "problems": "0x60", "flushes_total": "0x9 20x50"}
    series = [
        {"series": f'cacheservice_follow_{name}{{job="follow"}}', "values": values}
        for name, values in (healthy | changed).items()
    ]
    groups = yaml.safe_load((MONITORING / "follow-alerts.yaml").read_text())["groups"]
    check_alerts(tmp_path, groups, series, {"": fired})
