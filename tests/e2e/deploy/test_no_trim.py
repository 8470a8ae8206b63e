import ctypes
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.deploy.rendering import built_no_trim

PROGRAM = """
from cacheservice.server.process.memory import resident_bytes, return_free_memory, configure_allocator
from cacheservice.v1.cache_pb2 import GetRequest

configure_allocator()
objects = [bytes(20_000) for _ in range(10_000)]
del objects[::2]
full = resident_bytes()
for _ in range(25_000):
    GetRequest.FromString(b"")
after_messages = resident_bytes()
return_free_memory()
print(full, after_messages, resident_bytes())
"""
HOLES = 5_000 * 16_384


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "malloc_trim"), reason="only glibc has malloc_trim")
def test_in_the_image_only_the_node_itself_returns_memory(tmp_path: Path) -> None:
    """Without the library, 25,000 messages return the memory, and the test fails."""
    environment = os.environ | {"LD_PRELOAD": str(built_no_trim(tmp_path))}
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, env=environment, check=True, capture_output=True, text=True)
    full, after_messages, after_return = map(int, done.stdout.split())
    assert full - after_messages < HOLES / 2
    assert full - after_return > HOLES / 2
