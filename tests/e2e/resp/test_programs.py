"""Runs third-party Redis clients and frameworks, from their packages, on three nodes behind a balancer.

Each folder of programs/ has pinned dependencies and one source file, which takes a program's name and a port,
and checks its own results. Many libraries swallow errors, so the balancer also records every error reply.
"""

import asyncio
import re
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import cache
from itertools import cycle
from pathlib import Path

import httpx
import pytest
import redis

from tests.documents import ROOT, Block, Reader, blocks_of
from tests.e2e.contrib.downloads import download_tests
from tests.e2e.importers.servers import RedisProcess
from tests.e2e.processes import patient_cluster
from tests.e2e.resp.balancer import balancer as threaded_balancer
from tests.e2e.resp.installing import install
from tests.effort import SOAK
from tests.programs import installed, program

IN_CI = {
    "python": "redis_py redis_py_pipeline redis_py_lock redis_py_cache django_cache django_redis"
    " django_cacheops django_cacheops_inside_out"
    " flask_caching flask_session flask_limiter limits celery_worker channels_redis"
    " channels_redis_pubsub",
    "node": "ioredis node_redis",
    "java": "jedis",
    "go": "go_redis rueidis rueidis_cache rueidisaside redis_rate redsync",
}
IN_SOAK = {
    "python_soak": "glide dogpile aiocache cashews litellm langchain celery celery_with_hash_tag"
    " dramatiq huey redbeat redis_lock throttled fastapi_cache",
    "node_soak": "keyv cache_manager connect_redis rate_limiter_flexible rate_limit_redis"
    " bottleneck redlock socket_io async_cache_dedupe",
    "java_soak": "lettuce spring_cache spring_template spring_session spring_session_indexed redisson",
    "php": "phpredis php_sessions symfony symfony_tags symfony_generic_tags laravel",
    "ruby": "rails",
}
UNSUPPORTED = {
    "langchain": "unknown command 'JSON.SET'",
    "celery": "CROSSSLOT",
    "spring_session_indexed": "unknown subcommand 'SET'",
    "symfony_tags": "assert($cache->save(",
}
"""Programs that fail, with a text from their output or from an error reply. The guide explains each."""
PROBES = re.compile(r"(?i)NOSCRIPT|ERR .*unknown \w+ '(maint_notifications|cluster)'|CROSSSLOT.* 'test1' ")
"""Errors that clients expect. With the last, Redisson finds out whether its scripts need hash tags."""

pytestmark = pytest.mark.timeout(900)


class Balancer:
    """Relays each connection to the next node, and records error replies."""

    def __init__(self, ports: list[int]) -> None:
        self.port = ""
        self.errors: set[str] = set()
        self._ports = cycle(ports)
        self._relays: list[asyncio.Task[None]] = []

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._relays.append(asyncio.create_task(self._relay(reader, writer)))

    async def run(self, *command: str) -> tuple[int, str]:
        """Runs a client until its connections are closed. Returns its exit status and output."""
        process = await asyncio.create_subprocess_exec(
            *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        try:
            output, _ = await asyncio.wait_for(process.communicate(), 300)
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            status = await process.wait()
            await asyncio.gather(*self._relays)
        return status, output.decode(errors="replace")

    async def _relay(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        replies, node = await asyncio.open_connection("127.0.0.1", next(self._ports))
        _, replied = await asyncio.gather(copy(requests, node), copy(replies, client))
        errors = re.findall(r"(?m)^-([A-Z]+ .*)\r$", replied.decode("latin-1"))
        self.errors.update(error for error in errors if not PROBES.match(error))


async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> bytes:
    copied = b""
    with closing(target), suppress(ConnectionError):
        while data := await source.read(65_536):
            target.write(data)
            copied += data
    return copied


@pytest.fixture(scope="module")
def command_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], list[str]]:
    copied = tmp_path_factory.mktemp("programs")
    shutil.copytree(Path(__file__).with_name("programs"), copied, dirs_exist_ok=True)
    return cache(lambda folder: install(copied / folder))


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[int]]:
    config = tmp_path_factory.mktemp("nodes") / "node.toml"
    config.write_text('[namespaces."@db15"]\ncolocate = true\n')
    flags = ("--config", str(config), "--redis-listen", "127.0.0.1:0", "--redis-scripts", "true")
    with patient_cluster(config.parent, 3, *flags) as cluster:
        yield [int(url.rpartition(":")[2]) for url in cluster.redis_urls]


@pytest.fixture
async def balancer(ports: list[int]) -> AsyncIterator[Balancer]:
    with redis.Redis("127.0.0.1", ports[0], socket_timeout=60) as client:
        client.flushall()
    balancer = Balancer(ports)
    async with await asyncio.start_server(balancer.accept, "127.0.0.1", 0) as server:
        balancer.port = str(server.sockets[0].getsockname()[1])
        yield balancer


@pytest.mark.parametrize(
    ("folder", "name"),
    [
        pytest.param(folder, name, marks=[pytest.mark.soak] if folder in IN_SOAK else [])
        for folder, names in (IN_CI | IN_SOAK).items()
        for name in names.split()
    ],
)
async def test_a_program_runs_unless_it_is_listed_as_unsupported(
    folder: str, name: str, command_of: Callable[[str], list[str]], balancer: Balancer
) -> None:
    status, output = await balancer.run(*command_of(folder), name, balancer.port)
    if name in UNSUPPORTED:
        assert status != 0
        assert UNSUPPORTED[name] in " ".join([output, *balancer.errors])
    else:
        assert (status, balancer.errors) == (0, set()), f"{balancer.errors}\n{output}"


async def test_djangos_own_tests_of_its_redis_cache(
    command_of: Callable[[str], list[str]], balancer: Balancer, tmp_path: Path
) -> None:
    python = command_of("python")[0]
    theirs = download_tests(python, tmp_path)
    backend = {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": f"redis://127.0.0.1:{balancer.port}",
    }
    (theirs / "on_nodes.py").write_text(f"from test_sqlite import *\nCACHES = {{'default': {backend}}}\n")
    if not SOAK:  # These two fail if the machine stalls for a second.
        with (theirs / "cache" / "tests.py").open("a") as source:
            source.write("del BaseCacheTests.test_touch, BaseCacheTests.test_forever_timeout\n")
    status, output = await balancer.run(
        *(python, "-E", f"{theirs}/runtests.py", "--settings=on_nodes", "--parallel=1"),
        *("cache.tests.RedisCacheTests", "sessions_tests.tests.CacheSessionTests"),
    )
    assert status == 0, output
    provoked = {"ERR value is not an integer or out of range"}
    assert {error.partition(",")[0] for error in balancer.errors} == provoked
    assert f"Ran {132 if SOAK else 130} tests" in output, output
    assert "OK (skipped=3)" in output  # Those of culling, as with Redis.


BEFORE_THE_MOVE = """
from django.contrib.sessions.backends.cache import SessionStore
from tasks import cache, set_price

session = SessionStore()
session["user"] = "Ada"
session.save()
cache.set("ids", (session.session_key, set_price.delay("cup", 5).id), 3600)
"""
AFTER_THE_MOVE = """
import time
from django.contrib.sessions.backends.cache import SessionStore
from tasks import app, cache

session_key, job = cache.get("ids")
assert SessionStore(session_key)["user"] == "Ada"
while not app.AsyncResult(job).ready():
    time.sleep(0.01)
assert cache.get("price:cup") == 5
"""


def test_the_guide_to_replacing_redis(command_of: Callable[[str], list[str]], tmp_path: Path) -> None:
    """The site first runs on Valkey, where it leaves a cached value, a session and a waiting job."""
    settings, _recipe, more_settings, imports, *steps = blocks_of(ROOT / "docs/guides/replacing-redis.md")
    config, site = tmp_path / "node.toml", tmp_path / "site"
    config.write_text(settings.code + more_settings.code)
    site.mkdir()
    free_ports = ("--redis-listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0")
    flags = ("--config", str(config), "--data-dir", str(tmp_path / "data"), *free_ports)
    with ExitStack() as stack:
        cluster = stack.enter_context(patient_cluster(tmp_path, 3, *flags))
        new_url = stack.enter_context(threaded_balancer(cluster.redis_urls))
        valkey = RedisProcess(tmp_path, "valkey-server")
        stack.callback(valkey.stop)
        port = int(cluster.addresses[0].rpartition(":")[2])
        reader = stack.enter_context(closing(Reader(site, port, Path(command_of("python")[0]).parent)))

        def follow(block: Block, url: str) -> None:
            reader.run(replace(block, code=re.sub(r"redis://\w+:6379", url, block.code)))

        for block in steps:
            if block.file:
                follow(replace(block, code=block.code.replace("/15", "/0")), valkey.url)
        reader.run(Block("before the move", 0, "python", "", BEFORE_THE_MOVE))
        follow(imports, valkey.url)
        valkey.stop()
        for block in steps:
            follow(block, new_url)
        reader.run(Block("after the move", 0, "python", "", AFTER_THE_MOVE))
        assert [refusal for node in cluster.nodes for refusal in node.stats().redis_refusals] == []


@pytest.mark.parametrize("option", ["--scan", "--bigkeys", "--memkeys"])
async def test_redis_cli_finds_the_keys_of_all_nodes(option: str, balancer: Balancer) -> None:
    cli = (installed("redis-cli", "redis-tools"), "-p", balancer.port)
    await balancer.run(*cli, "mset", *(arg for size in range(20) for arg in (f"key{size}", "x" * 10 * size)))
    await balancer.run(*cli, "hset", "user", "name", "Ada")
    status, output = await balancer.run(*cli, option)
    assert (status, balancer.errors) == (0, set()), output
    if option == "--scan":
        assert set(output.split()) == {"user", *(f"key{size}" for size in range(20))}
    else:
        assert "Sampled 21 keys" in output
        assert re.search(r"Biggest string found \W+key19", output), output
        assert re.search(r"Biggest +hash found \W+user", output), output


@pytest.mark.soak
def test_redis_exporter_reads_a_node(ports: list[int]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = f"127.0.0.1:{unused.getsockname()[1]}"
    flags = (f"-redis.addr=127.0.0.1:{ports[0]}", f"-web.listen-address={address}")
    with (
        subprocess.Popen([program("prometheus-redis-exporter"), *flags]) as exporter,
        httpx.Client(transport=httpx.HTTPTransport(retries=8), timeout=60) as client,
    ):
        try:
            metrics = client.get(f"http://{address}/metrics").text
        finally:
            exporter.kill()
    assert "\nredis_up 1\n" in metrics
    assert '\nredis_exporter_last_scrape_error{err=""} 0\n' in metrics
    for name in ("memory_used_bytes", "keyspace_hits_total", "connected_clients", "config_maxmemory"):
        assert f"\nredis_{name} " in metrics
