"""These tests start whole nodes, with the fixtures of the server's tests."""

from tests.unit.server.conftest import _are_patient, _are_sure, start_node

__all__ = ["_are_patient", "_are_sure", "start_node"]
