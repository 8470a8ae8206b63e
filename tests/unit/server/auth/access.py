"""Access rules, and fixtures for nodes that enforce them and for their callers."""

import hashlib
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cacheservice.server.app import NodeServer
from cacheservice.util.certificates import Tls
from tests.certificates import NAME, Authority, settings_of
from tests.unit.server.serving import started


def hashed(token: str) -> str:
    return f"sha256:{hashlib.sha256(token.encode()).hexdigest()}"


def write(file: Any, text: str) -> None:
    Path(file).write_text(text)


RULES = f"""
[nodes]
certificates = ["{NAME}"]

[operators.anna]
certificates = ["anna.test"]

[regions.us]
certificates = ["us.test"]

[applications.shop]
certificates = ["shop.test"]
read = ["product:", "cart:"]
write = ["cart:"]
invalidate = ["product:"]

[applications.web]
tokens = ["{hashed("of web")}"]
read = ["product:"]
"""
Start = Callable[..., Awaitable[NodeServer]]


@pytest.fixture
def authority() -> Authority:
    return Authority()


@pytest.fixture
def rules(tmp_path: Path) -> Path:
    file = tmp_path / "access.toml"
    file.write_text(RULES)
    return file


@pytest.fixture
def start(
    stack: AsyncExitStack,
    authority: Authority,
    tmp_path: Path,
    rules: Path,
    monkeypatch: pytest.MonkeyPatch,
    transport: str,
) -> Start:
    monkeypatch.setattr("cacheservice.server.auth.reload.RELOAD_SECONDS", 0.01)
    files = settings_of(authority.issue(tmp_path / "node"))
    client_auth = "optional" if transport == "builtin" else "require"
    return lambda **settings: started(
        stack, access_file=rules, tls_client_auth=client_auth, **{**files, **settings}
    )


@pytest.fixture
def identity(authority: Authority, tmp_path: Path, transport: str) -> Callable[[str], Tls]:
    """What a caller presents: a certificate of that name, or a token if it is called so."""

    def made(name: str) -> Tls:
        is_token = name.startswith("token ")
        tls = authority.issue(tmp_path / name, "not.used" if is_token else name)
        if not is_token:
            return replace(tls, server_name=NAME)
        file = tmp_path / name / "token"
        file.write_text(name.removeprefix("token ") + "\n")
        if transport == "grpcio":  # It requires a certificate of every caller.
            return replace(tls, server_name=NAME, token=file)
        return Tls(tls.ca, server_name=NAME, token=file)

    return made
