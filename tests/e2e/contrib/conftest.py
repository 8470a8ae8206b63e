from tests.unit.contrib.conftest import _connections, node

__all__ = ["_connections", "node"]
