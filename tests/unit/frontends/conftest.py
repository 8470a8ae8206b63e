"""These tests start whole nodes, with the fixtures of the server's tests."""

from tests.unit.server.conftest import _ignore_stalls, _long_timeouts, start_node

__all__ = ["_ignore_stalls", "_long_timeouts", "start_node"]
