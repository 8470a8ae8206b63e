"""Real cache clusters for tests: in-process or as separate processes. See docs/guides/testing.md.

The pytest fixtures are in `cacheservice.testing.fixtures`.
"""

try:
    from cacheservice.testing.local import LocalCluster
    from cacheservice.testing.processes import NodeProcess, ProcessCluster, free_port, wait_until
    from cacheservice.testing.regions import ProcessRegions
except ModuleNotFoundError as error:
    error.add_note("cacheservice.testing runs cache nodes: pip install 'cacheservice[server]'")
    raise

__all__ = ["LocalCluster", "NodeProcess", "ProcessCluster", "ProcessRegions", "free_port", "wait_until"]
