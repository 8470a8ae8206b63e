"""Clients while Python shuts down, and among variables that are meant for others."""

import pytest

from cacheservice.testing import ProcessCluster
from tests.e2e.commands import run

CONNECT = """
import atexit, sys, threading
from cacheservice import SyncClient

cache = SyncClient(sys.argv[1:], timeout=10)
cache.set("surroundings", b"done", ttl=60)
"""
CONNECT_AGAIN_AT_EXIT = """
import atexit

atexit.register(lambda: cache.get("surroundings"))
"""
IN_A_FINALIZER = """
class Session:
    def __del__(self, cache=cache, call=call):
        try:
            call("surroundings", b"late")
        except RuntimeError as error:
            cache.close()
            print(error)

session = Session()
"""
WRITE_AT_EXIT = """
exiting = threading.Event()
behind = cache.write_behind(lambda values: exiting.wait() and print(*values), ttl=60, max_batch=1)
atexit.register(behind.close)
atexit.register(exiting.set)
for key in ("exit:a", "exit:b"):
    behind.set(key, b"1")
"""


@pytest.mark.parametrize("before", ["", CONNECT_AGAIN_AT_EXIT], ids=["closed", "connected"])
@pytest.mark.parametrize(
    "call",
    [
        "lambda key, _, cache=cache: cache.lock(key + ':late').acquire()",
        "cache.write_behind(print).set",
    ],
    ids=["lock", "write_behind"],
)
def test_a_call_after_the_end_of_all_threads_is_refused(
    shared_cluster: ProcessCluster, before: str, call: str
) -> None:
    done = run(f"{before}{CONNECT}call = {call}{IN_A_FINALIZER}", *shared_cluster.addresses)
    assert "Python is shutting down" in done.stdout, done.stderr


def test_a_plain_call_works_after_the_end_of_all_threads(shared_cluster: ProcessCluster) -> None:
    call = "lambda *item, cache=cache: print(bool(cache.set(*item)))"
    assert run(f"{CONNECT}call = {call}{IN_A_FINALIZER}", *shared_cluster.addresses).stdout == "True\n"


def test_pending_writes_can_be_flushed_at_exit(shared_cluster: ProcessCluster) -> None:
    done = run(CONNECT + WRITE_AT_EXIT, *shared_cluster.addresses)
    assert (done.stdout, done.stderr) == ("exit:a\nexit:b\n", "")


def test_proxies_for_the_web_are_not_used(
    shared_cluster: ProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for case in (str.lower, str.upper):
        monkeypatch.delenv(case("no_proxy"), raising=False)
        for name in ("http_proxy", "https_proxy", "grpc_proxy", "all_proxy"):
            monkeypatch.setenv(case(name), "http://127.0.0.1:1")
    done = run(CONNECT + "cache.invalidate_tag('surroundings')", *shared_cluster.addresses)
    assert done.returncode == 0, done.stderr
