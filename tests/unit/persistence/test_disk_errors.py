"""Each call that a node makes on its files fails in turn, with each error. Nothing that was there is lost."""

import errno
import io
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from cacheservice.errors import ResourceExhausted
from cacheservice.persistence.names import UnusableFiles
from cacheservice.util import files
from tests.unit.persistence.lives import KEYS, contents, fill, life

ERRORS = [
    getattr(errno, name)
    for name in "EIO EACCES ENOSPC EROFS EMFILE EPERM ESTALE EDQUOT ENOMEM ENFILE ELOOP EBUSY".split()  # noqa: SIM905
]
BY_PATH = ("open", "listdir", "scandir", "stat", "lstat", "mkdir", "chmod", "rename", "unlink", "statvfs")
BY_DESCRIPTOR = ("preadv", "fstat", "fsync", "ftruncate")
FOREIGN = {"monday.snapshot": b"a copy", "notes.unfinished": b"notes", "000000000000007.journal": b"damaged"}


class Disk:
    """Lets the call with the number `fails_at` fail, and if that `lasts`, all later ones of its kind."""

    def __init__(self, folder: Path, fails_at: int = -1, error: int = 0, *, lasts: bool = False) -> None:
        self.calls: list[str] = []
        self._folder = str(folder)
        self._fails_at = fails_at
        self._error = error
        self._lasts = lasts

    def call(self, name: str) -> None:
        self.calls.append(name)
        later = len(self.calls) - 1 - self._fails_at
        if self._error and (later == 0 or (later > 0 and self._lasts and name == self.calls[self._fails_at])):
            raise OSError(self._error, os.strerror(self._error))

    @contextmanager
    def in_use(self) -> Iterator[None]:
        call = self.call

        class Reader(io.BufferedReader):
            def read(self, size: int | None = -1) -> bytes:
                call("read")
                return super().read(size)

        class Writer(io.FileIO):
            def write(self, data: Any) -> int:
                call("write")
                return super().write(data)

        def open_to_read(path: Path, mode: str, **_: Any) -> Reader:
            assert mode == "rb"
            call("open")
            return Reader(io.FileIO(path))

        with pytest.MonkeyPatch.context() as patch:
            for name in (*BY_PATH, *BY_DESCRIPTOR):
                patch.setattr(os, name, self._failing(name))
            patch.setattr(Path, "open", open_to_read)
            patch.setattr(files, "FileIO", Writer)
            yield

    def _failing(self, name: str) -> Callable[..., Any]:
        real = getattr(os, name)

        def failing(first: Any, *arguments: Any, **options: Any) -> Any:
            if name in BY_DESCRIPTOR or str(first).startswith(self._folder):
                self.call(name)
            return real(first, *arguments, **options)

        return failing


async def live_on(disk: Disk, original: Path, data: Path) -> None:
    """Starts on a copy of the files, and writes until all earlier snapshots and journals are replaced."""
    shutil.rmtree(data, ignore_errors=True)
    shutil.copytree(original, data)
    before, is_refused, durable = contents(data / "n1"), False, []
    del before["intents"]  # Every start rewrites it.
    with disk.in_use():
        try:
            async with life(data) as node:
                assert node.held() == KEYS
                for key in ("new", "newer"):
                    await node.set(key)
                    if not node.snapshots.stats.journal.lost:
                        durable.append(key)
                    with suppress(ResourceExhausted):
                        await node.snapshot()
        except UnusableFiles:
            is_refused = True
    after = contents(data / "n1")
    assert after.items() >= (before if is_refused else FOREIGN).items()
    assert all(
        after.get(name, data) == data for name, data in before.items() if not name.startswith("manifest")
    )
    async with life(data) as node:
        assert node.held([*KEYS, *durable]) == [*KEYS, *durable]


async def fail_each_call(folder: Path, errors_at: Callable[[int], list[tuple[int, bool]]]) -> None:
    original, data = folder / "original", folder / "data"
    await fill(original)
    for name, content in FOREIGN.items():
        (original / "n1" / name).write_bytes(content)
    (original / "n1").chmod(0o755)
    sound = Disk(data)
    await live_on(sound, original, data)
    assert {"open", "read", "preadv", "write", "fsync", "rename", "unlink", "chmod"} <= set(sound.calls)
    assert {"listdir", "scandir"} & set(sound.calls)
    replaced = contents(original / "n1").keys() - contents(data / "n1").keys()
    assert len(replaced) == 4
    for number, name in enumerate(sound.calls):
        for error, lasts in errors_at(number):
            try:
                await live_on(Disk(data, number, error, lasts=lasts), original, data)
            except Exception as failure:
                failure.add_note(f"call {number} ({name}) gave {errno.errorcode[error]}; it lasts: {lasts}")
                raise


@pytest.fixture(autouse=True)
def _without_waiting_for_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)


@pytest.mark.slow
async def test_an_error_of_any_call_costs_nothing(tmp_path: Path) -> None:
    await fail_each_call(tmp_path, lambda number: [(ERRORS[number % len(ERRORS)], number % 5 == 0)])


@pytest.mark.slow
@pytest.mark.parametrize("error", ERRORS, ids=errno.errorcode.get)
@pytest.mark.soak
async def test_each_error_of_each_call_costs_nothing(tmp_path: Path, error: int) -> None:
    await fail_each_call(tmp_path, lambda _: [(error, False), (error, True)])
