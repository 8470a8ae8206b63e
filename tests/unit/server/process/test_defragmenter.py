"""When a compaction returns pages. test_pod_limiter.py has the defragmenter in a whole process."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from cacheservice.server.config import MiB
from cacheservice.server.process import defragmenter
from cacheservice.store.evacuation import STRIPES

SEGMENTS = 200


@pytest.mark.parametrize(("new_pages", "new_entries", "trims"), [(0, 0, 0), (0, MiB, 0), (MiB // 32, 0, 50)])
def test_a_compaction_trims_only_for_the_pages_that_its_copies_take(
    monkeypatch: pytest.MonkeyPatch, new_pages: int, new_entries: int, trims: int
) -> None:
    def compact() -> Iterator[None]:
        for _ in range(SEGMENTS):
            process.free += new_pages
            store.bytes += new_entries
            yield
            seen.append(process.trims)

    def trim() -> None:
        process.free, process.trims = 0, process.trims + 1

    seen: list[int] = []
    process = SimpleNamespace(holes=0, free=0, trims=0)
    store: Any = SimpleNamespace(bytes=0, stats=process, compact=compact, evacuate=lambda _: ())
    monkeypatch.setattr(defragmenter, "return_free_memory", trim)
    subject = defragmenter.Defragmenter([store], lambda: store.bytes + process.holes + process.free, bool)
    process.written = process.holes = 10 * MiB
    subject.update(STRIPES * MiB)
    subject.start()
    while subject.step():
        pass
    assert (len(seen), seen[-1] - seen[0]) == (SEGMENTS, trims)
