"""The runner's side of the adapter protocol in README.md."""

import asyncio
import json
import os
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

MAX_LINE_BYTES = 16 * 1024 * 1024
COMPRESS_ABOVE = 64
TIMEOUT_MS = 40_000
"""The clients' timeout, long enough for a busy machine."""
WAIT_SECONDS = 60
"""Time after which the runner stops waiting for anything."""

_ids = count(1)


class CallError(Exception):
    """An error that a client has reported. Its text starts with the reason."""


class Call(asyncio.Future[Any]):
    """The result of a request."""

    id: int


class Adapter:
    """A running adapter. `await adapter("get", key="a")` makes a call, which starts before it is awaited."""

    def __init__(self, language: str, process: Process) -> None:
        self.language = language
        self.recently_changed = False
        """What the latest loader was told."""
        self.asked_keys: list[str] = []
        """The keys that the latest loader of `get_or_load_many` was given."""
        self.loads: asyncio.Queue[int] = asyncio.Queue()
        """The ids of the requests whose loaders have been called."""
        self.stops: asyncio.Queue[int] = asyncio.Queue()
        """The ids of the requests whose loaders have been told to stop."""
        self.process = process
        self._calls: dict[int, Call] = {}

    def __repr__(self) -> str:
        return self.language

    def __call__(self, op: str, **arguments: Any) -> Call:
        call = Call()
        call.id = next(_ids)
        self._calls[call.id] = call
        assert self.process.stdin
        assert self.process.returncode is None, f"the adapter for {self} has exited"
        self.process.stdin.write(json.dumps({"id": call.id, "op": op, **arguments}).encode() + b"\n")
        timer = call.get_loop().call_later(WAIT_SECONDS, self._fail, call.id, f"no response to {op}")
        call.add_done_callback(lambda _: timer.cancel())
        return call

    @asynccontextmanager
    async def opened(self, *targets: str, **options: Any) -> AsyncIterator[Adapter]:
        """Opens a client. In the end, fails if it has called a loader that the scenario did not expect."""
        self.loads, self.stops = asyncio.Queue(), asyncio.Queue()
        usual = {"timeout_ms": TIMEOUT_MS, "compress_above": COMPRESS_ABOVE}
        await self("open", targets=targets, **(usual | options))
        try:
            yield self
        finally:
            await self("close")
        assert self.loads.empty(), f"{self} has loaded too often"

    async def next_load(self) -> int:
        """Waits until the client calls a loader, and returns the id of its request."""
        return await asyncio.wait_for(self.loads.get(), WAIT_SECONDS)

    async def finish_load(self, **outcome: Any) -> None:
        """Waits until the client calls a loader, and ends it with a `value` or an `error`."""
        await self("loaded", call=await self.next_load(), **outcome)

    async def read_responses(self) -> None:
        assert self.process.stdout
        async for line in self.process.stdout:
            response = json.loads(line)
            if response.get("event") == "load":
                self.recently_changed = response["recently_changed"]
                self.asked_keys = response.get("keys", [])
                self.loads.put_nowait(response["id"])
            elif response.get("event") == "stop":
                self.stops.put_nowait(response["id"])
            elif response.get("error"):
                self._fail(response["id"], f"{response['error']}: {response.get('message', '')}")
            elif (call := self._calls.pop(response["id"], None)) and not call.done():
                call.set_result(response.get("result"))
        for call_id in list(self._calls):
            self._fail(call_id, "the adapter has exited")

    def _fail(self, call_id: int, text: str) -> None:
        if (call := self._calls.pop(call_id, None)) and not call.done():
            call.set_exception(CallError(f"{text} ({self})"))


@asynccontextmanager
async def started(language: str, command: Sequence[str], **variables: str) -> AsyncIterator[Adapter]:
    """Runs an adapter with more environment variables, and checks that it exits at the end of its input."""
    process = await asyncio.create_subprocess_exec(
        *command, stdin=PIPE, stdout=PIPE, limit=MAX_LINE_BYTES, env=os.environ | variables
    )
    assert process.stdin
    adapter = Adapter(language, process)
    reading = asyncio.create_task(adapter.read_responses())
    try:
        yield adapter
        process.stdin.close()
        assert await asyncio.wait_for(process.wait(), WAIT_SECONDS) == 0
    finally:
        if process.returncode is None:
            process.kill()
        await asyncio.gather(reading, process.wait())


async def polling(pause: float = 0.05) -> AsyncIterator[None]:
    """Drives a loop that ends with `break` when its condition holds. Fails after WAIT_SECONDS."""
    now = asyncio.get_running_loop().time
    deadline = now() + WAIT_SECONDS
    while now() < deadline:
        yield
        await asyncio.sleep(pause)
    raise TimeoutError
