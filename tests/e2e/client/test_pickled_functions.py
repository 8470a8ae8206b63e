"""A cached function can be sent to another process in the ways in which the plain one can."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.contrib.conftest import node as node

FUNCTIONS = """
from __future__ import annotations  # Otherwise no function can be pickled that names a NewType of __main__.
import dataclasses, os, sys, threading, typing
from cacheservice import Client, SyncClient

cache, async_cache = SyncClient(sys.argv[1], timeout=20), Client(sys.argv[1], timeout=20)
Id, Ids = typing.NewType("Id", str), tuple[int, ...]
only_by_name = None if __name__ == "__main__" else threading.Lock()

@cache.cached("function:{id}", tags=["t:{id}"], cache_if=lambda value: True)
def function(id: Id) -> Ids:
    return (os.getpid(),) if id == "0" else function("0")

@async_cache.cached("coroutine:{id}")
async def coroutine(id: Id) -> Ids:
    return (os.getpid(),)

@dataclasses.dataclass
class Shop:
    id: int

    @cache.cached("method:{self.id}:{id}")
    def method(self, id: Id) -> Shop:
        only_by_name
        return Shop(os.getpid())

    @async_cache.cached("async:{self.id}:{id}")
    async def async_method(self, id: Id) -> Shop:
        return Shop(os.getpid())

    @staticmethod
    @cache.cached("static:{id}")
    def static(id: Id) -> Shop:
        return Shop(os.getpid())

    @classmethod
    @cache.cached("class:{id}", ignore=["cls"])
    def of_class(cls, id: Id) -> Shop:
        return cls(os.getpid())

def nested():
    return cache.typed(int).cached(lambda id="1": f"nested:{id}")(lambda id="1": os.getpid())

functions = [function, coroutine, Shop(1).method, Shop(1).async_method, Shop.static, Shop.of_class]
"""

WORKER = """
import asyncio, inspect, pickle, sys

async def results(functions):
    return [(f.key("7"), await f("7") if inspect.iscoroutinefunction(f) else f("7")) for f in functions]

if __name__ == "__main__":
    print(asyncio.run(results(map(pickle.loads, pickle.load(sys.stdin.buffer)))))
"""

SENDER = """
import asyncio, pickle, subprocess, cloudpickle, library, worker

sent = [(pickle, each) for each in library.functions]
sent += [(cloudpickle, each) for each in [*functions, nested(), *library.functions]]
data = pickle.dumps([pickler.dumps(each) for pickler, each in sent])
there = subprocess.check_output([sys.executable, worker.__file__, sys.argv[1]], input=data).decode().strip()
here = str(asyncio.run(worker.results(each for _, each in sent)))
assert here == there, (here, there)  # The results have the id of the process that has loaded them.
for pickler, each in sent:
    pickler.dumps(each)  # Also once the clients have connections.
"""


@pytest.mark.slow
def test_both_processes_share_the_results(node: str, tmp_path: Path) -> None:
    for name, source in ("library", FUNCTIONS), ("worker", WORKER), ("main", FUNCTIONS + SENDER):
        (tmp_path / f"{name}.py").write_text(source)
    subprocess.run([sys.executable, tmp_path / "main.py", node], check=True)
