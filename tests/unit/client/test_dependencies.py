"""The client works without the extra `server`, which the tests' environment always has."""

import subprocess
import sys

from cacheservice import client


def test_the_client_imports_without_the_packages_of_the_server() -> None:
    absent = ["cryptography", "grpc", "h11", "mypy_extensions", "opentelemetry.sdk", "pydantic"]
    hide = f"import sys; sys.modules.update(dict.fromkeys({absent}))"
    subprocess.run([sys.executable, "-c", f"{hide}; from cacheservice import Client, SyncClient"], check=True)


def test_deferred_names_are_like_the_others() -> None:
    assert all(getattr(client, name).__name__ == name for name in client.__all__)
    assert set(client.__all__) <= set(dir(client))
    assert not hasattr(client, "SyncNothing")
