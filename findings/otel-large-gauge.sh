#!/usr/bin/env bash
# One number that is too large silences all metrics of a process.
#
# OTLP has signed 64-bit integers, so one would guess that a larger one, such as a hash or an unsigned
# version, is refused when it is recorded, or missing from what is exported. With the OpenTelemetry SDK for
# Python 1.46.1 a gauge takes it, and as long as the gauge has it every export over OTLP fails as a whole: the
# metrics of all libraries in the process are gone, and only the log says so. Record identifiers as text, and
# have an alert for metrics that stop.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check \
  opentelemetry-sdk==1.46.1 opentelemetry-exporter-otlp-proto-http==1.46.1

"$dir/bin/python" - 2> "$dir/log" <<'PY' || { tail -n 3 "$dir/log"; exit 1; }
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader

received = []


class Collector(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        scopes = ExportMetricsServiceRequest.FromString(body).resource_metrics[0].scope_metrics
        received.append([metric.name for scope in scopes for metric in scope.metrics])
        self.send_response(200)
        self.end_headers()


collector = HTTPServer(("127.0.0.1", 0), Collector)
Thread(target=collector.serve_forever, daemon=True).start()
exporter = OTLPMetricExporter(f"http://127.0.0.1:{collector.server_port}/v1/metrics")
provider = MeterProvider([PeriodicExportingMetricReader(exporter, export_interval_millis=3_600_000)])


def export():
    received.clear()
    try:
        provider.force_flush()
    except Exception as error:
        return f"nothing, {type(error).__name__}"
    return str(received or "nothing")


provider.get_meter("shop").create_counter("orders").add(1)
epoch = provider.get_meter("cache").create_gauge("ring_epoch")
results = {}
for value in (2**63 - 1, 2**63):
    epoch.set(value)
    results[value] = export()
    print(f"with ring_epoch {value} the collector gets {results[value]}")
assert "orders" in results[2**63 - 1] and "nothing" in results[2**63]
PY
echo "the log: $(grep -m 1 'out of range' "$dir/log")"
