"""The one verdict on a cluster, which the commands and the status page show."""

from cacheservice.status.merging import (
    NO_REMEDY,
    PARTITION,
    RUNBOOK,
    ClusterStatus,
    Finding,
    headline,
    merge_statuses,
)

__all__ = ["NO_REMEDY", "PARTITION", "RUNBOOK", "ClusterStatus", "Finding", "headline", "merge_statuses"]
