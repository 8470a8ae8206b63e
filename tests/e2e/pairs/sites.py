"""A cluster with a second region, and how the entries of the tables are written to it and read from it."""

import asyncio
import re
import reprlib
from collections.abc import Callable, Collection, Container, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, TypeVar

import pytest
from typer.testing import CliRunner

from cacheservice import Client, Tls
from cacheservice.cli.main import app
from cacheservice.client import Outcome
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import PermissionDenied
from cacheservice.node.collections.stored import summary_start
from cacheservice.node.shard.compression import train_inline
from cacheservice.server.app import NodeServer
from cacheservice.server.regions.stats import region_stats
from cacheservice.store.entry import is_collection, is_compressed, version_of
from cacheservice.testing import LocalCluster, free_port, wait_until
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.admin_pb2 import RegionStats
from tests.certificates import NAME, Authority, flags_of, settings_of
from tests.e2e.cli.nodes import local_cluster
from tests.e2e.pairs.tables import HOUR, PREFIX, RULES, Entry, Pair

T = TypeVar("T")

_ACCESS = f"""
nodes.certificates = ["{NAME}"]
operators.anna.certificates = ["operator.test"]
regions.eu.certificates = ["eu.test"]
regions.us.certificates = ["us.test"]
[applications.shop]
certificates = ["shop.test"]
read = ["{PREFIX}"]
write = ["{PREFIX}"]
invalidate = ["{PREFIX}"]
[applications.stranger]
certificates = ["stranger.test"]
read = ["blog:"]
write = ["blog:"]
invalidate = ["blog:"]
"""
NODES = ("n1", "n2", "n3")
_REPLICAS = 2
_SAME = "one version"
_SAMPLE_BYTES = 10_000
"""What a namespace's dictionary is trained on, instead of a MiB."""


class Mismatch(AssertionError):
    """Some pairs are not as expected. Each line of the message names one."""


class Access:
    """An access file, and a certificate for each caller that it names."""

    def __init__(self, folder: Path) -> None:
        authority = Authority()
        self.file = folder / "access.toml"
        self.file.write_text(_ACCESS)
        self.tls = {"node": authority.issue(folder / "node")} | {
            name: authority.issue(folder / name, f"{name}.test")
            for name in ("operator", "shop", "stranger", "eu", "us")
        }


class Site:
    """The region eu, in which the carriers work, and the region us, which has one node."""

    def __init__(self, folder: Path, pairs: Sequence[Pair], access: Access | None) -> None:
        self.folder = folder
        self.pairs = pairs
        self.written = {pair: pair.entry for pair in pairs if pair.form != "deleted"}
        """What `fill` leaves in the cluster."""
        self.is_full = False
        """Whether it held all of that when it was last seen."""
        self._access = access
        self._stack = stack = ExitStack()
        self._addresses = {node_id: f"127.0.0.1:{free_port()}" for node_id in (*NODES, "far")}
        self.eu = stack.enter_context(self._region("eu", "us", "far"))
        self._us = stack.enter_context(self._region("us", "eu", "n1"))
        _run(self._us, self._us.add("far", listen=self._addresses["far"]))

    def close(self) -> None:
        self._stack.close()

    @contextmanager
    def another(self) -> Iterator[Site]:
        """Runs an empty site with the same rules. Other names of nodes give the keys other owners."""
        with closing(Site(Path(mkdtemp(dir=self.folder)), self.pairs, self._access)) as site:
            site.add("n1", "m2", "m3")
            yield site

    def add(self, *node_ids: str) -> None:
        """Starts new nodes of eu, one after the other."""
        for node_id in node_ids:
            address = self._addresses.setdefault(node_id, f"127.0.0.1:{free_port()}")
            _run(self.eu, self.eu.add(node_id, listen=address))
        self._settle()

    def restart(self) -> None:
        """Starts the stopped NODES together, because each waits for the others."""
        seeds = {node_id: self._addresses[node_id] for node_id in NODES}
        starts = [self.eu.add(each, listen=seeds[each], seeds=tuple(seeds.values())) for each in NODES]
        _run(self.eu, _together(starts))
        self._settle()

    def _settle(self) -> None:
        _run(self.eu, self.eu.wait_converged())
        self._wait_for_regions()

    def stop(self, *node_ids: str) -> None:
        """Stops nodes of eu together, in order: they hand their entries off, and write snapshots."""

        async def stop(node_id: str) -> None:
            await self.eu.servers[node_id].drain(60)
            await self.eu.remove(node_id)

        _run(self.eu, _together(map(stop, node_ids)))

    def stand_still(self, work: Callable[[], object]) -> None:
        """Calls `work` on the event loop of eu, so that its nodes do nothing meanwhile."""
        _on_loop(self.eu, work)

    def fill(self) -> None:
        """Writes all pairs as the application, and checks that each has the form that its kind names."""
        for server in self.eu.servers.values():
            compression = server._node.shard.compression
            compression._run_training, compression._sample_bytes = train_inline, _SAMPLE_BYTES
        self._as("shop", self.eu, lambda cache: cache.delete_many([pair.key for pair in self.pairs]))
        self._as("shop", self.eu, lambda cache: _together(_write(cache, pair) for pair in self.pairs))
        forms = {pair: pair.form for pair in self.written}
        self.compare(forms, self._on_owners(forms, _form_of), "on its primary")
        self.is_full = True

    def command(self, *arguments: object, caller: str = "shop", targeted: bool = True) -> str:
        """Returns the output of a command. With an access file, a stranger tries it first, and must fail."""
        words = [*map(str, arguments), *(("--target", self.eu.addresses[0]) if targeted else ())]

        def run(name: str) -> Any:
            flags = flags_of(self._access.tls[name]) if self._access else []
            return CliRunner().invoke(app, [*words, *flags], catch_exceptions=False)

        if self._access:
            refused = run("stranger")
            assert refused.exit_code == 1, f"a stranger could run {words}: {refused.output}"
            assert re.search("PERMISSION_DENIED|stranger may not", refused.stderr), refused.stderr
        done = run(caller)
        assert done.exit_code == 0, f"{words}: {done.stderr}"
        return str(done.stdout)

    def holds(self, expected: Mapping[Pair, Entry], *, may_miss: Iterable[Pair] = ()) -> None:
        """Checks that eu has exactly these entries, on all their owners, and that us comes to its part."""
        expected = self._reads(self.eu, self.pairs, expected, may_miss, "")
        self.is_full = expected == self.written
        with suppress(TimeoutError):  # A large collection that may be evicted reaches a replica later.
            wait_until(
                lambda: set(self._on_owners(expected, _agreement_of).values()) <= {_SAME}, "copies", 20
            )
        self.owners_have(expected)
        if self._access:
            self.compare({}, self._as("stranger", self.eu, self._readable), "for a stranger")
        copies = {pair: entry for pair, entry in expected.items() if pair.is_copied}
        self._wait_for_regions()
        self._wait_for_removals(self._us, copies)
        replicated = [pair for pair in self.pairs if "regions" in RULES[pair.rule]]
        # A value that has expired by the end of its write travels as a removal.
        expired = [pair for pair, entry in copies.items() if entry.is_expired]
        self._reads(self._us, replicated, copies, expired, "in the other region")

    def comes_to_hold(self, expected: Mapping[Pair, Entry]) -> None:
        """Like `holds`, after a wait for the other entries to go."""
        self._wait_for_removals(self.eu, expected)
        self.holds(expected)

    def owners_have(self, pairs: Collection[Pair]) -> None:
        """Checks that the owners of each key have the same version of it in their stores."""
        self.compare(dict.fromkeys(pairs, _SAME), self._on_owners(pairs, _agreement_of), "on its owners")

    def compare(self, expected: Mapping[Pair, object], found: Mapping[str, object], where: str = "") -> None:
        """Raises Mismatch unless `found` has exactly the expected keys, with what is expected of each."""
        lines = [
            f"{pair}: {_difference(expected.get(pair), found.get(pair.key))} {where}"
            for pair in self.pairs
            if expected.get(pair) != found.get(pair.key)
        ]
        lines += [f"nobody wrote {key!r} {where}" for key in found.keys() - {pair.key for pair in self.pairs}]
        if lines:
            raise Mismatch("\n".join(lines))

    def _region(self, name: str, peer: str, peers_node: str) -> Any:
        link: dict[str, object] = {"address": self._addresses[peers_node]}
        secure: dict[str, object] = {}
        if self._access:
            link |= settings_of(self._access.tls[name])
            secure = settings_of(self._access.tls["node"]) | {"access_file": self._access.file}
        return local_cluster(
            0,
            region=name,
            regions={peer: link},
            data_dir=self.folder / name,
            compression="dictionary",
            namespaces={PREFIX + pair.rule: RULES[pair.rule] for pair in self.pairs},
            **secure,
        )

    def _as(self, caller: str, cluster: LocalCluster, work: Callable[[Client], Coroutine[Any, Any, T]]) -> T:
        tls: Tls | None = self._access.tls[caller] if self._access else None

        async def connected() -> T:
            async with Client(cluster.addresses, tls=tls, timeout=30) as cache:
                return await work(cache)

        return _run(cluster, connected())

    def _reads(
        self,
        cluster: LocalCluster,
        pairs: Sequence[Pair],
        expected: Mapping[Pair, Entry],
        may_miss: Iterable[Pair],
        where: str,
    ) -> dict[Pair, Entry]:
        """Compares what the application finds of `pairs`, and returns that."""
        found = self._as("shop", cluster, lambda cache: _read_all(cache, pairs))
        missed = {pair for pair in may_miss if pair.key not in found}
        left = {pair: entry for pair, entry in expected.items() if pair not in missed}
        self.compare(left, found, where)
        return left

    def _wait_for_regions(self) -> None:
        def is_settled() -> bool:
            peers = [*_on_loop(self.eu, _peers, self.eu), *_on_loop(self._us, _peers, self._us)]
            return all(peer.state == "streaming" and not peer.queued_changes for peer in peers)

        wait_until(is_settled, "the regions to have each other's changes")

    def _wait_for_removals(self, cluster: LocalCluster, kept: Container[Pair]) -> None:
        """Gives up silently, because the comparison that follows says more."""
        keys = [pair.key for pair in self.pairs if pair not in kept]

        def are_gone() -> bool:
            return not any(_held(server, key) for server in cluster.servers.values() for key in keys)

        with suppress(TimeoutError):
            wait_until(lambda: _on_loop(cluster, are_gone), "removals", 20)

    async def _readable(self, cache: Client) -> dict[str, str]:
        async def is_readable(pair: Pair) -> bool:
            try:
                await _contents(cache, pair.key, pair.entry.type)
            except PermissionDenied:
                return False
            return True

        verdicts = await _together(map(is_readable, self.pairs))
        return {pair.key: "access" for pair, verdict in zip(self.pairs, verdicts, strict=True) if verdict}

    def _on_owners(self, pairs: Iterable[Pair], judge: Callable[[list[Any]], str]) -> dict[str, str]:
        """Returns, by key, a verdict on what the owners have in their stores, the primary first."""

        def verdicts() -> dict[str, str]:
            servers = self.eu.servers
            ring = next(iter(servers.values()))._node.ring
            return {
                pair.key: judge([_held(servers[each], pair.key) for each in ring.owners(pair.key, _REPLICAS)])
                for pair in pairs
            }

        return _on_loop(self.eu, verdicts)


class Sites:
    """Lends carriers a site that holds all pairs. It is used again if possible, which saves a third."""

    def __init__(self, folders: pytest.TempPathFactory, access: Access | None) -> None:
        self._folders = folders
        self.access = access
        self._site: Site | None = None

    def error_of(self, carrier: Callable[[Site], None], pairs: Sequence[Pair]) -> Exception | None:
        """Runs the carrier, and returns what it has raised."""
        site, self._site = self._site, None
        with ExitStack() as discard:
            try:
                if site and (site.pairs != pairs or set(site.eu.servers) != set(NODES)):
                    site.close()
                    site = None
                site = site or Site(self._folders.mktemp("site"), pairs, self.access)
                discard.callback(site.close)
                if not site.eu.servers:
                    site.add(*NODES)
                if not site.is_full:
                    site.fill()
                carrier(site)
            except Exception as error:
                return error
            discard.pop_all()
        self._site = site
        return None

    def close(self) -> None:
        if self._site:
            self._site.close()


def hours(seconds: float) -> int:
    return round(seconds / HOUR)


def _run(cluster: LocalCluster, work: Coroutine[Any, Any, T]) -> T:
    assert cluster._loop is not None
    return asyncio.run_coroutine_threadsafe(work, cluster._loop).result()


async def _together(works: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    return await asyncio.gather(*works)


def _on_loop(cluster: LocalCluster, work: Callable[..., T], *arguments: object) -> T:
    async def call() -> T:
        return work(*arguments)

    return _run(cluster, call())


def _peers(cluster: LocalCluster) -> list[RegionStats]:
    return [peer for server in cluster.servers.values() for peer in region_stats(server._node)]


def _held(server: NodeServer, key: str) -> bytes | None:
    shard = server._node.shard
    return shard.store.peek(key, shard.clock.now_ms())


def _form_of(held: list[Any]) -> str:
    if held[0] is None:
        return "no entry"
    if is_collection(held[0]) and summary_start(held[0]):
        return "large"
    return "compressed" if is_compressed(held[0]) else "plain"


def _agreement_of(held: list[Any]) -> str:
    versions = [packed and version_of(packed) for packed in held]
    return _SAME if None not in versions and len(set(versions)) == 1 else f"versions {versions}"


def _difference(expected: object, found: object) -> str:
    if not (isinstance(expected, Entry) and isinstance(found, Entry)):
        expected, found = (each.type if isinstance(each, Entry) else each for each in (expected, found))
        return f"expected {expected or 'nothing'}, found {found or 'nothing'}"
    return ", ".join(
        f"expected {name} {reprlib.repr(value)}, found {reprlib.repr(vars(found)[name])}"
        for name, value in vars(expected).items()
        if value != vars(found)[name]
    )


async def _write(cache: Client, pair: Pair) -> None:
    key, entry = pair.key, pair.entry
    options: Any = {"ttl": entry.ttl * HOUR or None, "tags": entry.tags}
    match entry.type:
        case "hash":
            await cache.hash(key).set(entry.contents, **options)
        case "list":  # The second write travels as a change of the first.
            await cache.list(key).push(*entry.contents[:-1], **options)
            await cache.list(key).push(entry.contents[-1])
        case "set":
            await cache.unsorted_set(key).add(*entry.contents, **options)
        case "sorted_set":
            await cache.sorted_set(key).add(entry.contents, **options)
        case _:
            request = driver_pb2.SetRequest(
                key=key,
                value=b"" if entry.type == "absent" else entry.contents,
                absent=entry.type == "absent",
                tags=entry.tags,
                ttl_seconds=0.001 if entry.is_expired else entry.ttl * HOUR,
                stale_seconds=entry.stale * HOUR,
                stale_if_error_seconds=entry.stale_if_error * HOUR,
                load_seconds=entry.load * HOUR,
            )
            earlier = _SAMPLE_BYTES // len(entry.contents) + 1 if pair.form == "compressed" else 1
            await _together(cache.set(key, b"%d%b" % (n, request.value)) for n in range(earlier))
            await cache.nodes.call(
                lambda node, timeout: node.driver.Set(request, timeout=timeout), idempotent=True
            )
    if pair.form == "deleted":
        await cache.delete(key)


async def _contents(cache: Client, key: str, type_: str) -> Any:
    """Reads a key as an application does. Returns None for a miss."""
    match type_:
        case "hash":
            return await cache.hash(key).all() or None
        case "list":
            return await cache.list(key).range() or None
        case "set":
            return sorted(await cache.unsorted_set(key).members()) or None
        case "sorted_set":
            return {member: score async for member, score in cache.sorted_set(key)} or None
    found = await cache.lookup(key)
    return Outcome.ABSENT if found.outcome is Outcome.ABSENT else found.value


async def _read_all(cache: Client, pairs: Sequence[Pair]) -> dict[str, Entry]:
    """Returns what reads find, with what only a scan tells. An entry that either of them has is included."""
    found: dict[str, Entry] = {}
    request = pb.ScanRequest(prefix=PREFIX)
    while True:
        page = await cache.scan_page(request)
        for info in page.entries:
            found[info.key] = Entry(
                "absent" if info.absent else info.collection or "value",
                tags=tuple(info.tags),
                ttl=hours(info.ttl_seconds),
                is_expired=info.expired_seconds > 0,
                stale=hours(info.stale_seconds),
                stale_if_error=hours(info.stale_if_error_seconds),
                load=hours(info.load_seconds),
            )
        if not page.next_page_token:
            break
        request.page_token = page.next_page_token
    read = await _together(_contents(cache, pair.key, pair.entry.type) for pair in pairs)
    for pair, contents in zip(pairs, read, strict=True):
        if contents is not None:
            found[pair.key] = replace(
                found.get(pair.key, Entry("an entry that scans omit")), contents=contents
            )
    return found
