"""Draws what benchmarks.cluster.tail has measured."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.cluster.tail_servers import Row

PICTURE = Path("docs/images/tail.png")


def draw(ours: Mapping[str, Row], theirs: Mapping[str, Row]) -> None:
    """Draws a line for each situation, with the p99 of each caller on a logarithmic axis."""
    figure = Figure(figsize=(8, 1.3 + 0.24 * len(ours)), layout="constrained")
    panel = figure.subplots()
    for label, rows, caller, marker, colour in (
        ("cacheservice, Redis port", ours, "redis", "o", "#1f77b4"),
        ("cacheservice, gRPC", ours, "grpc", "D", "#2ca02c"),
        ("Valkey", theirs, "redis", "x", "#d62728"),
    ):
        times = [row.percentile(caller, 99) for row in rows.values()]
        panel.scatter(times, list(rows), s=24, marker=marker, color=colour, label=label, zorder=3)
    panel.axvline(1, color="#555555", linestyle="--", linewidth=1)
    panel.set_xscale("log")
    panel.xaxis.set_major_formatter("{x:g}")
    panel.set_xlabel("p99 of a read, in milliseconds")
    panel.margins(y=0.02)
    panel.invert_yaxis()
    panel.grid(color="#dddddd", linewidth=0.6)
    panel.legend(loc="upper right")
    figure.savefig(PICTURE, dpi=110)
