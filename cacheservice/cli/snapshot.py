"""snapshot: makes all nodes write their entries to their disks."""

from __future__ import annotations

from cacheservice.cli.all_nodes import ask_all, end_if_incomplete
from cacheservice.cli.connecting import connected
from cacheservice.cli.output import DEFAULT_TARGET, Json, Target, print_json, print_table, run
from cacheservice.v1.admin_pb2 import SnapshotRequest

WRITE_SECONDS = 3_600.0
"""Time that each node has to write all its entries."""


@connected
def snapshot(target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Make each node write a snapshot of its entries, and wait until it is on the disk.

    The nodes must have a data_dir. The exit code is 1 if one of them wrote nothing.
    """
    request = SnapshotRequest()
    written, silent = run(ask_all(target, lambda node: node.Snapshot(request, timeout=WRITE_SECONDS)))
    if json:
        nodes = {
            node_id: {"entries": one.entries, "bytes": one.bytes, "path": one.path}
            for node_id, one in written.items()
        }
        print_json({"nodes": nodes, "silent": silent})
    else:
        rows = [(node_id, one.entries, one.bytes, one.path) for node_id, one in written.items()]
        print_table(("node_id", "entries", "bytes", "path"), rows)
    end_if_incomplete(silent)
