"""The recorded logs on which `adaptive` is judged, by family.

A family is what one source recorded. Its logs resemble one another, so it is held out as a whole or not at
all.

The project ships no logs. Each line has files, their repository on GitHub, and their folder there.

- `orm-night.trace.xz`, `web07.trace.xz`: ben-manes/caffeine; `cache2k`.
- `cpp`, `gli`, `multi3`, `ps`, `sprite`, each `.trace.gz`: the same; `lirs`.
- `gcc`, `gzip`, `mcf`, `swim`, `twolf`, each `.trace.gz`: the same; `address`.
- `w106.trace.xz`; `trace_vaultservice.gz`: the same; `cloud_physics`; `corda`.
- `P3`, `P6`, `P12`, each `.lis.zst` (Megiddo and Modha, "ARC", FAST 2003): moka-rs/cache-trace; `arc`.
- `cloudPhysicsIO.oracleGeneral.bin`: 1a1a11a/libCacheSim; `data`.

Caffeine's folders are in `simulator/src/main/resources/com/github/benmanes/caffeine/cache/simulator/parser`.
The five logs of the comparison with Redis are its `cache2k/orm-busy`, `cache2k/web12`, `scarab/scarab-recs`
and `adapt_size/request`, and `arc/OLTP` of moka-rs/cache-trace, converted to keys.
"""

import gzip
import lzma
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from struct import iter_unpack

from benchmarks.harness.workloads import traces_directory
from cacheservice.tools.traces.formats import read_trace

MOST_REQUESTS = 1_000_000
"""How much of a log is replayed."""
SHARES = (0.01, 0.1, 0.3)
"""Capacities as parts of the distinct keys among those requests."""
LEAST_ENTRIES = 100
"""Smaller capacities are left out."""

HELD_OUT = ("CloudPhysics", "Corda", "SPEC")
"""Families on which no design was tried. Whoever changes the policy for their sake has to find others."""


def _known(path: Path) -> Iterator[str]:
    """A log in one of the formats of `cacheservice simulate`."""
    return (request.key for request in read_trace(path))


def _numbers(form: str, path: Path) -> Iterator[str]:
    """A log of binary numbers."""
    unpack = lzma.decompress if path.suffix == ".xz" else gzip.decompress
    return (str(number) for (number,) in iter_unpack(form, unpack(path.read_bytes())))


def _addresses(path: Path) -> Iterator[str]:
    """A log of a program's loads and stores, with the address in the second column."""
    with gzip.open(path, "rt") as lines:
        yield from (line.split()[1] for line in lines)


@dataclass(frozen=True, slots=True)
class Log:
    family: str
    file: str
    read: Callable[[Path], Iterator[str]] = _known

    @property
    def name(self) -> str:
        return self.file.partition(".")[0]

    @property
    def path(self) -> Path:
        return traces_directory() / self.file

    def keys(self) -> list[str]:
        known: dict[str, str] = {}
        return [known.setdefault(key, key) for key in islice(self.read(self.path), MOST_REQUESTS)]


LOGS = (
    Log("cache2k", "cache2k_orm_busy.csv.zst"),
    Log("cache2k", "orm-night.trace.xz", partial(_numbers, ">i")),
    Log("cache2k", "web07.trace.xz", partial(_numbers, ">i")),
    Log("cache2k", "cache2k_web12.csv.zst"),
    Log("Scarab", "scarab_recs.csv.zst"),
    Log("AdaptSize", "adaptsize.csv.zst"),
    Log("ARC", "arc_oltp.csv.zst"),
    *(Log("ARC", f"{name}.lis.zst") for name in ("P3", "P6", "P12")),
    *(Log("LIRS", f"{name}.trace.gz") for name in ("cpp", "gli", "multi3", "ps", "sprite")),
    Log("CloudPhysics", "w106.trace.xz", partial(_numbers, "<I")),
    Log("CloudPhysics", "cloudPhysicsIO.oracleGeneral.bin"),
    Log("Corda", "trace_vaultservice.gz", partial(_numbers, ">q")),
    *(Log("SPEC", f"{name}.trace.gz", _addresses) for name in ("gcc", "gzip", "mcf", "swim", "twolf")),
)


def capacities(keys: list[str]) -> list[int]:
    """In entries."""
    distinct = len(set(keys))
    return [entries for share in SHARES if (entries := round(distinct * share)) >= LEAST_ENTRIES]
