import ctypes
import os
import re
from functools import partial
from itertools import islice
from pathlib import Path

import pytest

from cacheservice.store import Entry, Store, pack

ENTRIES = 20_000


def pieces_to_sort(report: Path) -> int:
    """The number of freed pieces that the next larger allocation has to sort, as glibc reports it."""
    libc = ctypes.CDLL(None)
    libc.fopen.restype = ctypes.c_void_p
    file = ctypes.c_void_p(libc.fopen(os.fsencode(report), b"w"))
    assert libc.malloc_info(0, file) == 0
    libc.fclose(file)
    own, _, _ = report.read_text().partition("</heap>")  # The other arenas are of earlier tests' threads.
    return sum(int(count) for count in re.findall(r'<unsorted .*count="(\d+)"', own))


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "malloc_info"), reason="only glibc postpones this")
def test_the_memory_of_expired_entries_is_sorted_on_the_way(tmp_path: Path) -> None:
    store = Store(1 << 30)
    for number in range(ENTRIES):
        # Every other entry stays, so that the freed ones leave holes.
        store.set(f"key:{number}", pack(Entry(bytes(2_000 + number % 97 * 16), 1, 0, number % 2 * 10_000)))
    steps = iter(partial(store.maintain, 20_000), False)
    # Looking sorts the memory, too, so there are many steps between two looks.
    most = max(pieces_to_sort(tmp_path / "malloc.xml") for _ in islice(steps, 99, None, 100))
    assert len(store) == ENTRIES // 2
    assert most < 500
