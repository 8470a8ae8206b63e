from __future__ import annotations

import os
import secrets
import shlex
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio

from clients.conformance.adapter import Adapter, started
from clients.conformance.languages import BUILDERS

_CHOSEN = (each.partition("=") for each in os.environ.get("ADAPTERS", ",".join(BUILDERS)).split(","))
COMMANDS = {language: shlex.split(command) for language, _, command in _CHOSEN}
"""The command of each adapter to test; empty if it has to be built."""


@pytest.fixture(scope="session")
def commands() -> dict[str, list[str]]:
    return {language: command or BUILDERS[language]() for language, command in COMMANDS.items()}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def adapters(commands: dict[str, list[str]]) -> AsyncIterator[list[Adapter]]:
    """The adapters of all languages, without an open client."""
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(started(*each)) for each in commands.items()]


@pytest.fixture(params=COMMANDS)
def adapter(request: pytest.FixtureRequest, adapters: list[Adapter]) -> Adapter:
    """Runs the scenario once for each language."""
    return next(each for each in adapters if each.language == request.param)


@pytest.fixture
def key() -> str:
    """A key, prefix or tag that no other scenario uses."""
    return f"test:{secrets.token_hex(8)}"
