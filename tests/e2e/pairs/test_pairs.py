"""Each kind of entry, under each rule of a namespace, through each thing that carries or removes entries.

One cluster holds all pairs of tables.py at once. A carrier does its work, and says what must then be there.
"""

import json
import shutil
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest

from cacheservice.client import Outcome
from tests.e2e.pairs.sites import NODES, Access, Mismatch, Site, Sites, hours
from tests.e2e.pairs.tables import PREFIX, TAG, Entry, Pair, all_pairs


def backup_and_restore(site: Site) -> None:
    file = site.folder / "backup"
    site.command("backup", file, "--prefix", PREFIX)
    with site.another() as target:
        restored = json.loads(target.command("restore", file, "--json"))["restored"]
        target.holds(site.written)
    assert restored == len(site.written)


def copy(site: Site) -> None:
    with site.another() as target:
        clusters = ("--from", site.eu.addresses[0], "--to", target.eu.addresses[0])
        site.command("copy", *clusters, "--prefix", PREFIX, "--all-namespaces", targeted=False)
        target.holds(site.written)


def scan(site: Site) -> None:
    rows = _rows(site.command("scan", PREFIX, "--values", "--json"))
    expected = {pair: replace(entry, stale_if_error=0) for pair, entry in site.written.items()}
    site.compare(expected, _once_each((row["key"], _scanned(row)) for row in rows))


def sql(site: Site) -> None:
    """A table has neither stale nor negative entries."""
    pytest.importorskip("duckdb")
    tables = site.folder / "tables.toml"
    tables.write_text(
        "".join(f'[{name}]\nprefix = "{PREFIX}"\n{options}\n' for name, options in _TABLES.items())
    )
    rows = _rows(site.command("sql", _QUERY, "--tables", tables, "--format", "json"))
    expected = {
        pair: Entry(entry.type, entry.contents, entry.tags, entry.ttl)
        for pair, entry in site.written.items()
        if entry.type != "absent" and not entry.is_expired
    }
    site.compare(expected, _once_each((row["key"], _queried(row)) for row in rows))


def handoff(site: Site) -> None:
    """The nodes that remain had no entry to begin with. Whoever has stopped leaves each on both owners."""
    site.add("n4", "n5")
    for node_id in NODES:
        site.stop(node_id)
        site.owners_have(site.written)
    site.holds(site.written)


def restart(site: Site) -> None:
    site.stop(*NODES)
    site.restart()
    site.holds(site.written)


def crash(site: Site) -> None:
    """The nodes return with their files as they were while they ran. One has lost its disk."""
    data, image = site.folder / "eu", site.folder / "image"
    site.stand_still(lambda: shutil.copytree(data, image, ignore=shutil.ignore_patterns("n2")))
    site.stop(*NODES)
    shutil.rmtree(data)
    image.rename(data)
    site.restart()
    site.holds(site.written, may_miss=[pair for pair in site.written if not pair.is_durable])


def invalidation(site: Site) -> None:
    bare = {pair: entry for pair, entry in site.written.items() if not pair.is_tagged}
    removed = _removed(site, "invalidate", "--tag", TAG)
    site.holds(bare)
    assert removed == len(site.written) - len(bare)
    removed = _removed(site, "invalidate", "--prefix", PREFIX)
    site.holds({})
    assert removed == len(bare)


def gradual_flush(site: Site) -> None:
    """Only journaled and strict entries are removed at once."""
    bare = {pair: entry for pair, entry in site.written.items() if not pair.is_tagged}
    removed = _removed(site, "invalidate", "--tag", TAG, "--over", "1s")
    site.comes_to_hold(bare)
    assert removed == sum(pair.is_durable and pair.is_tagged for pair in site.written)
    removed = _removed(
        site, "flush", "--cluster-id", "cacheservice", "--over", "1s", "--all-namespaces", caller="operator"
    )
    site.comes_to_hold({})
    assert removed == sum(pair.is_durable for pair in bare)


CARRIERS = [scan, sql, backup_and_restore, copy, restart, invalidation, gradual_flush, crash, handoff]


@pytest.fixture(scope="module", params=["open", "access file"])
def sites(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sites]:
    access = None if request.param == "open" else Access(tmp_path_factory.mktemp("access"))
    with closing(Sites(tmp_path_factory, access)) as opened:
        yield opened


@pytest.mark.parametrize("carrier", CARRIERS)
def test_each_carrier_preserves_all_pairs(
    carrier: Callable[[Site], None], sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.tools.importers.retries.GIVE_UP_SECONDS", 5)
    monkeypatch.setattr("cacheservice.tools.importers.copier.RECHECK_SECONDS", 0.05)
    pairs = all_pairs(swapped=sites.access is None)
    error = sites.error_of(carrier, pairs)
    if isinstance(error, Mismatch):
        raise AssertionError(f"carrier {carrier.__name__}:\n{error}") from error
    if error:
        raise AssertionError(
            f"carrier {carrier.__name__}:\n{_suspects(sites, carrier, pairs)}: {error!r}"
        ) from error


def _suspects(sites: Sites, carrier: Callable[[Site], None], pairs: list[Pair]) -> str:
    """Names the pairs that make a carrier fail as a whole, by halving them for as long as it still fails."""
    while len(pairs) > 1:
        halves = pairs[len(pairs) // 2 :], pairs[: len(pairs) // 2]
        failing = next((half for half in halves if sites.error_of(carrier, half)), None)
        if failing is None:
            break
        pairs = failing
    return "; ".join(map(str, pairs))


def _removed(site: Site, *arguments: str, caller: str = "shop") -> int:
    return int(json.loads(site.command(*arguments, "--json", caller=caller))["removed"])


def _rows(output: str) -> list[Any]:
    return [json.loads(line) for line in output.splitlines()]


def _once_each(entries: Iterable[tuple[str, Entry]]) -> dict[str, object]:
    found: dict[str, object] = {}
    for key, entry in entries:
        found[key] = "it twice" if key in found else entry
    return found


def _scanned(row: Any) -> Entry:
    def value(of: Any) -> bytes:
        return str(of["value"]).encode() if "value" in of else b64decode(of["value_base64"])

    contents: Any
    match type_ := "absent" if row["absent"] else row.get("collection", "value"):
        case "absent":
            contents = Outcome.ABSENT
        case "value":
            contents = value(row)
        case "hash":
            contents = {each["field"]: value(each) for each in row["elements"]}
        case "list":
            contents = [value(each) for each in row["elements"]]
        case "set":
            contents = [each["member"] for each in row["elements"]]
        case _:
            contents = {each["member"]: each["score"] for each in row["elements"]}
    return Entry(
        type_,
        contents,
        tuple(row["tags"]),
        hours(row["ttl_seconds"]),
        is_expired=row["expired_seconds"] > 0,
        stale=hours(row["stale_seconds"]),
        load=hours(row["load_seconds"]),
    )


_TABLES = {
    "metadata": 'kind = "entries"',
    "plain": 'columns = "BLOB"\nformat = "text"',
    "hashes": 'kind = "hash"',
    "lists": 'kind = "list"\ncolumns = "VARCHAR"',
    "sets": 'kind = "set"',
    "sorted_sets": 'kind = "sorted_set"',
}
_QUERY = """
SELECT key, kind, tags, ttl_ms, contents FROM metadata FULL JOIN (
    SELECT key, to_json(base64(value)) AS contents FROM plain
    UNION ALL SELECT key, to_json(hashes) FROM hashes
    UNION ALL SELECT key, to_json(list(value ORDER BY position)) FROM lists GROUP BY key
    UNION ALL SELECT key, to_json(list(member ORDER BY member)) FROM sets GROUP BY key
    UNION ALL SELECT key, json_group_object(member, score) FROM sorted_sets GROUP BY key
) USING (key)
"""


def _queried(row: Any) -> Entry:
    contents = row["contents"]
    match row["kind"]:
        case "value":
            contents = b64decode(contents)
        case "hash":
            contents = {name: text.encode() for name, text in contents.items() if text and name != "key"}
        case "list":
            contents = [text.encode() for text in contents]
    return Entry(row["kind"], contents, tuple(row["tags"]), hours(row["ttl_ms"] / 1_000))
