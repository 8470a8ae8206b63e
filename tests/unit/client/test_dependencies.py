"""The client works without the extra `server`, which the tests' environment always has."""

from __future__ import annotations

import subprocess
import sys


def test_the_client_imports_without_the_packages_of_the_server() -> None:
    absent = ["cryptography", "grpc", "h11", "mypy_extensions", "opentelemetry.sdk", "pydantic"]
    hide = f"import sys; sys.modules.update(dict.fromkeys({absent}))"
    subprocess.run([sys.executable, "-c", f"{hide}; from cacheservice import Client, SyncClient"], check=True)
