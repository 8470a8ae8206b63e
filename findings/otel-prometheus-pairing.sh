#!/usr/bin/env bash
# pip pairs today's OpenTelemetry SDK with an exporter that mixes up labels.
#
# One would guess that `pip install opentelemetry-sdk opentelemetry-exporter-prometheus` gives two that fit,
# or an error. When the SDK 1.46.1 came out before an exporter of its own, pip went back to 0.42b0 of 2023,
# which accepts any later SDK. Both install and run without a warning, but all series get the label names of
# one of them, in its order: where two callers name the same labels in another order, "get" is found as a zone
# and "a" as a method. Pin both, to versions that were released together, and read /metrics after an update.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check \
  opentelemetry-sdk==1.46.1 opentelemetry-exporter-prometheus==0.42b0 prometheus-client==0.27.0
"$dir/bin/pip" check

"$dir/bin/python" - <<'PY'
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider
from prometheus_client import generate_latest

requests = MeterProvider([PrometheusMetricReader()]).get_meter("cache").create_counter("requests")
requests.add(1, {"method": "get", "zone": "a"})
requests.add(2, {"zone": "b", "method": "set"})
exported = [line for line in generate_latest().decode().splitlines() if line.startswith("requests_total")]
print('counted:  1 for method="get" in zone="a", 2 for method="set" in zone="b"')
print("exported:", *exported, sep="\n  ")
assert 'requests_total{method="a",zone="get"} 1.0' in exported
PY
