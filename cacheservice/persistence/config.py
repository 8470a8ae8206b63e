"""Configuration of a node's snapshots and journals."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class PersistenceConfig:
    """The node settings that snapshots and journals depend on. docs/reference/settings.md describes them."""

    cluster_id: str
    node_id: str
    data_dir: Path | None
    snapshot_seconds: float
    snapshots_kept: int
    snapshot_share: float
    skip_unusable_files: bool
    restore_after_crash: bool
    restore_timeout_seconds: float
    restore_wait_seconds: float
    max_memory: int
    max_value_bytes: int
    memory_layout: str
    """Any text that changes with the settings that determine how many entries fit into memory."""
