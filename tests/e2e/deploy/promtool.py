"""Evaluates the chart's alerts and queries with promtool."""

import json
import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.e2e.deploy.rendering import Object
from tests.programs import installed


def check_alerts(folder: Path, groups: list[Object], series: list[Object], fired: Mapping[str, str]) -> None:
    """Checks that exactly these alerts fire, by namespace, and that no others do."""
    firing = (
        'label_replace(max_over_time(ALERTS{alertstate="firing"}[1h]), "namespace", "$1", "job", "(.*)/.*")'
    )
    alerts = []
    for namespace, names in fired.items():
        label = f'namespace="{namespace}"' if namespace else ""
        alerts += [
            {"labels": f'{{alertname="Cacheservice{name}", {label}}}', "value": 1} for name in names.split()
        ]
    check_query(folder, groups, series, f"group by (alertname, namespace) ({firing})", alerts)


def check_query(
    folder: Path, groups: list[Object], series: list[Object], query: str, result: list[Object]
) -> None:
    """Checks the result of a query at the end of the hour."""
    expected = {"expr": query, "eval_time": "59m", "exp_samples": result}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [expected]}
    (folder / "rules.yaml").write_text(json.dumps({"groups": groups}))
    (folder / "test.yaml").write_text(json.dumps({"rule_files": ["rules.yaml"], "tests": [test]}))
    subprocess.run([installed("promtool", "prometheus"), "test", "rules", folder / "test.yaml"], check=True)
