"""A node's view of the other regions, as statistics and as metrics."""

from collections.abc import Mapping

from cacheservice.node.node import Node
from cacheservice.node.regions.messages import PeerStatus
from cacheservice.node.regions.regions import regions_of
from cacheservice.server.telemetry.series import Series, by
from cacheservice.v1.admin_pb2 import RegionStats

PEER = "cacheservice.region.peer"
STATES = ("failing", "resyncing", "warming", "streaming")

# The field of RegionStats, and the metric's name, unit and description. A counter has its field's name.
_GAUGES = (
    ("lag_seconds", "lag", "s", "Age of the oldest change that the region has not acknowledged."),
    ("queued_changes", "queue.changes", "{change}", "Changes that the region has not acknowledged."),
    ("queued_bytes", "queue.size", "By", "Memory that these changes take."),
)
_COUNTERS = (
    ("sent", "{change}", "Changes sent to the region."),
    ("received", "{change}", "Changes received from the region."),
    ("deferred", "{change}", "Changes that had to be sent again, mostly because they crossed another."),
    ("gaps", "{gap}", "Times that queued changes were lost, so that the region had to resynchronize."),
    ("dropped", "{entry}", "Entries removed here because they differed from the region's after a gap."),
    ("warmed", "{entry}", "Entries fetched from the region by warming."),
    ("mismatched", "{change}", "Received changes whose namespace has another mode in the region."),
)


def region_stats(node: Node) -> list[RegionStats]:
    regions = regions_of(node)
    return [
        RegionStats(
            region=peer.region,
            state=_state(peer),
            error=peer.error,
            lag_seconds=peer.lag_ms / 1_000,
            queued_changes=peer.records,
            queued_bytes=peer.queued_bytes,
            **{field: getattr(peer, field) for field, _, _ in _COUNTERS},
        )
        for peer in ([] if regions is None else regions.status())
    ]


def _state(peer: PeerStatus) -> str:
    if peer.error:
        return "failing"
    if peer.has_gap or peer.is_comparing:
        return "resyncing"
    return "warming" if peer.is_warming else "streaming"


def collect_regions(node: Node, traffic: Mapping[str, int], series: Series) -> None:
    """Adds the metrics of regions. `traffic` is in bytes, by region."""
    peers = region_stats(node)
    if not peers:
        return
    for field, name, unit, description in _GAUGES:
        values = {peer.region: getattr(peer, field) for peer in peers}
        series.gauge(f"cacheservice.region.{name}", unit, description, by(PEER, values))
    for field, unit, description in _COUNTERS:
        values = {peer.region: getattr(peer, field) for peer in peers}
        series.counter(f"cacheservice.region.{field}", unit, description, by(PEER, values))
    series.counter(
        "cacheservice.region.traffic",
        "By",
        "Compressed size of this node's calls to the region, with their responses.",
        by(PEER, traffic),
    )
    series.gauge(
        "cacheservice.region.state",
        "",
        "1 for the current state of replication with the region, otherwise 0.",
        {
            ((PEER, peer.region), ("cacheservice.region.state", state)): int(peer.state == state)
            for peer in peers
            for state in STATES
        },
    )
