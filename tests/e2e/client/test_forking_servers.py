"""Servers that fork workers: no thread of the client is alive then, and no work is lost when one ends."""

import asyncio
import os
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cacheservice import NearCache, SyncClient
from cacheservice.testing import ProcessCluster
from tests.certificates import Authority
from tests.e2e.commands import run

THREADS_AT_A_FORK = """
import os, sys, threading

# Hooks run in reverse order, so this one comes after the client's.
at_fork = []
os.register_at_fork(before=lambda: at_fork.append(threading.active_count()))

from dogpile.cache import make_region
from cacheservice import Client, NearCache, SyncClient
from cacheservice.contrib.django import CacheServiceCache

targets = sys.argv[1:]
Client(targets)
cache = SyncClient(targets, timeout=10, near_cache=NearCache())
django = CacheServiceCache(targets, {"OPTIONS": {"timeout": 10}})
region = make_region().configure("cacheservice", arguments={"targets": targets, "timeout": 9, "secret": "s"})
cache.cached("threads:{number}")(lambda number: b"v")
assert threading.active_count() == 1
assert sys.platform != "linux" or len(os.listdir("/proc/self/task")) == 1

cache.get_or_load("threads:a", lambda _: b"v", ttl=60)
django.set("threads", 1)
region.get_or_create("threads", lambda: 1)
with cache.write_behind(lambda _: None, ttl=60) as behind:
    behind.set("threads:b", b"v")
assert threading.active_count() > 1
if not os.fork():
    os._exit(0)
os.wait()
print(at_fork)
"""

UNCLOSED_QUEUE = """
import atexit, os, sys, threading
from cacheservice import SyncClient

cache = SyncClient(sys.argv[1:], timeout=10)
may_save = threading.Event()
behind = cache.write_behind(lambda values: may_save.wait() and print(*values, flush=True), max_batch=1)
behind.set("unclosed:a", b"pending")
behind.set("unclosed:b", b"pending")
cache.delete("unclosed:b")
if not os.fork():
    # The child's copy of the queue is never written, so it must neither be read nor be waited for.
    sys.exit(cache.get_or_load("unclosed:b", lambda _: b"row", ttl=60) != b"row")
assert os.wait()[1] == 0
atexit.register(may_save.set)
"""


def test_threads_begin_with_the_first_call_and_end_before_a_fork(shared_cluster: ProcessCluster) -> None:
    pytest.importorskip("django")
    pytest.importorskip("dogpile.cache")
    ended = run(THREADS_AT_A_FORK, *shared_cluster.addresses)
    assert (ended.stdout, ended.stderr) == ("[1]\n", "")


def test_only_the_parent_writes_an_open_queue_when_it_ends(shared_cluster: ProcessCluster) -> None:
    ended = run(UNCLOSED_QUEUE, *shared_cluster.addresses)
    assert (ended.stdout, ended.stderr) == ("unclosed:a\nunclosed:b\n", "")


@pytest.mark.parametrize(
    ("worker", "options", "is_unsafe"),
    [
        (0, {}, True),
        (0, {"py-call-osafterfork": True}, True),
        (0, {"py-call-uwsgi-fork-hooks": b"false"}, True),
        (0, {"py-call-uwsgi-fork-hooks": b"true"}, False),
        (1, {"lazy-apps": True}, False),
    ],
)
def test_a_thread_in_the_master_of_uwsgi_gets_a_warning(
    monkeypatch: pytest.MonkeyPatch,
    recwarn: pytest.WarningsRecorder,
    worker: int,
    options: dict[str, Any],
    is_unsafe: bool,
) -> None:
    uwsgi = SimpleNamespace(worker_id=lambda: worker, mule_id=int, masterpid=os.getpid, opt=options)
    monkeypatch.setitem(sys.modules, "uwsgi", uwsgi)
    with SyncClient("127.0.0.1:1", near_cache=NearCache()) as cache:
        assert not recwarn
        cache.write_behind(print).close()
    assert any("lazy-apps" in str(each.message) for each in recwarn) == is_unsafe


def test_no_thread_outlives_a_call_in_the_master_of_uwsgi(
    shared_cluster: ProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    uwsgi = SimpleNamespace(worker_id=int, mule_id=int, masterpid=os.getpid, opt={})
    monkeypatch.setitem(sys.modules, "uwsgi", uwsgi)
    before = set(threading.enumerate())
    with SyncClient(shared_cluster.addresses, timeout=10, near_cache=NearCache()) as cache:
        cache.get_or_load("master:a", lambda _: b"v", ttl=60)
        assert set(threading.enumerate()) <= before
        asyncio.run(cache.acall(lambda client: client.get("master:a")))
        assert set(threading.enumerate()) <= before
        with cache.lock("master:lock"):
            cache.get("master:a")
            assert set(threading.enumerate()) - before
        assert set(threading.enumerate()) <= before


def test_uwsgi_without_threads_is_told_what_to_set(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(has_threads=0))
    with SyncClient("127.0.0.1:1") as cache, cache.write_behind(print):
        assert "`enable-threads = true`" in caplog.text


CHILDREN = """
import asyncio, logging, multiprocessing, os, sys, threading
from celery.concurrency.prefork import process_destructor
from cacheservice import Client, SyncClient
from cacheservice.client.sync import write_behind
from cacheservice.contrib.shared.client import SharedClient

write_behind.EXIT_PATIENCE_SECONDS, is_ending = 0, threading.Event()
logging.getLogger(write_behind.__name__).addFilter(lambda _: is_ending.set())

def task(name):
    cache = SyncClient(sys.argv[1:], timeout=10)
    cache.write_behind(lambda values: is_ending.wait() and print(*values, flush=True)).set(name, b"v")
    SharedClient.of("127.0.0.1:1", {"timeout": 0.01}).set_many({name: b"v"}, None, name)

child = multiprocessing.get_context("fork").Process(target=task, args=["multiprocessing"])
child.start()
child.join()
task("celery")
asyncio.run(Client(sys.argv[1:], timeout=10).write_behind(lambda _: asyncio.sleep(60)).set("unsaved", b"v"))
process_destructor(os.getpid(), 0)
os._exit(0)
"""


def test_children_without_exit_handlers_finish_or_report_their_work(shared_cluster: ProcessCluster) -> None:
    pytest.importorskip("celery")
    ended = run(CHILDREN, *shared_cluster.addresses)
    assert ended.stdout == "multiprocessing\ncelery\n", ended.stderr
    assert ended.stderr.count("(the process ends)") == 2
    assert ended.stderr.count("1 values that are not saved") == 1


PATCHED_LATER = """
import socket, sys
from cacheservice.util.certificates import Certificates, Tls

certificates = Certificates(Tls(ca=sys.argv[1]))
from gevent import monkey
monkey.patch_all()
print(type(certificates.client_context().wrap_socket(socket.socket(), server_hostname="a")).__module__)
"""


def test_tls_follows_a_later_patch_by_gevent(tmp_path: Path) -> None:
    ended = run(PATCHED_LATER, str(Authority().issue(tmp_path / "node").ca))
    assert ended.stdout == "gevent.ssl\n", ended.stderr
