"""The sample RDB files, and functions that read them."""

from contextlib import closing
from pathlib import Path

from cacheservice.clock import ManualClock
from cacheservice.tools.importers.key_rules import KeyRules
from cacheservice.tools.importers.redis_files import FileSource
from cacheservice.tools.importers.source import KeyBatch, Position, SourceValue
from cacheservice.tools.importers.tally import KeyTally

SAMPLES = {path.stem: path for path in sorted((Path(__file__).parent / "samples").glob("*.rdb"))}
NOW_MS, WALL_MS = 5_000, 1_700_000_000_000


def opened(
    path: Path, *match: str, wall_ms: int = WALL_MS, page: int = 1_000, database: int = 0
) -> FileSource:
    return FileSource(path, KeyRules(match).selects, ManualClock(NOW_MS, wall_ms), page, database)


def read(
    source: FileSource, start: Position | None = None
) -> tuple[dict[bytes, SourceValue], KeyTally, list[KeyBatch]]:
    with closing(source):
        batches = list(source.batches(start))
    tally = KeyTally()
    found: dict[bytes, SourceValue] = {}
    for batch in batches:
        tally.add(batch.tally)
        found |= batch.read(batch.keys)
    return found, tally, batches
