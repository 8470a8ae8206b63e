"""Backs up the entries of a cluster to one file, and restores them into a cluster of any size."""

import asyncio
import errno
import json
import os
import secrets
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from io import BufferedWriter
from itertools import batched
from operator import attrgetter
from pathlib import Path
from struct import Struct
from typing import IO, Any, Final, NamedTuple

from google.protobuf.message import DecodeError
from xxhash import xxh3_64_intdigest
from zstandard import ZstdCompressor, ZstdDecompressor, ZstdError, frame_content_size

from cacheservice.client import Client
from cacheservice.client.pacer import Pacer, batch_size
from cacheservice.client.scan import PAGE_SIZE
from cacheservice.clock import Clock
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import (
    TRANSIENT,
    CacheServiceError,
    InvalidArgument,
    ResourceExhausted,
    WrongKind,
)
from cacheservice.keys import NamespaceCounts
from cacheservice.node.collections.hashes import PackedHash
from cacheservice.tools.importers.arrivals import Arrivals, arrival
from cacheservice.tools.importers.retries import call_with_retries
from cacheservice.tools.importers.source import Position
from cacheservice.tools.importers.tally import KeyTally, reason_of
from cacheservice.tools.importers.uploads import upload
from cacheservice.tools.listed_entries import write_of
from cacheservice.util.files import create_private, sync_folder
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.status import from_status

SETTLE_SECONDS = 30.0
"""How long a backup waits for nodes whose entries no replica can list."""

_POLL_SECONDS = 0.2

RETRY_SECONDS = (0.1, 0.5, 2.0, 5.0)
"""Delays between the retries of writes that failed with a transient error."""

MAX_IN_FLIGHT: Final = 3
"""Number of batches that a restore writes at a time, so that the nodes do not wait for the next."""

_MIN_TTL_SECONDS = 0.001

TITLE: Final = b"cacheservice backup "
FORMAT: Final = 3
FIRST_LINE: Final = TITLE + b"%d\n" % FORMAT
MAX_RECORD_BYTES: Final = 1 << 30
"""Size limit of a record in a backup file, compressed or not. It exceeds any page of a scan."""

_RECORD: Final = Struct("<IBQQ")
"""Record header: data size, kind, time in milliseconds since 1970, and checksum."""
_HEADER, _PAGE, _FOOTER = range(3)


class IncompleteBackup(Exception):
    """Entries may be missing, so the backup was not finished."""


class Backup:
    """Scans a live cluster into a backup file. Concurrent writes and deletes may or may not be included."""

    position: Position | None = None
    """Always None: a backup cannot be resumed."""

    def __init__(
        self, client: Client, file: IO[bytes], clock: Clock, prefix: str = "", rate: int | None = None
    ) -> None:
        self.tally = KeyTally()
        self.size = 0
        """Size of the finished file in bytes."""
        self._client = client
        self._file = file
        self._clock = clock
        self._prefix = prefix
        self._pacer = Pacer(rate)
        self._batch_size = batch_size(rate, PAGE_SIZE)
        self._is_stopped = False

    def stop(self) -> None:
        """Aborts the backup: `run` raises IncompleteBackup before the next page."""
        self._is_stopped = True

    async def run(self, on_page: Callable[[], None] = lambda: None) -> None:
        """Writes the backup, and calls `on_page` after each page.

        Raises IncompleteBackup, CacheServiceError or OSError. The file then has no footer, and cannot be
        restored.
        """
        topology = await self._client.nodes.topology()
        header = Header(cluster_id=topology.cluster_id, prefix=self._prefix, began_ms=self._clock.wall_ms())
        writer = BackupWriter(self._file, header)
        request = pb.ScanRequest(
            prefix=self._prefix, page_size=self._batch_size, include_values=True, read_only=True
        )
        ahead: asyncio.Task[tuple[BackupPage, str]] | None = None
        try:
            while True:
                page, request.page_token = await (ahead or self._paced_page(request))
                ahead = None
                if request.page_token and _is_small(page):
                    ahead = asyncio.create_task(self._paced_page(request))
                    await asyncio.sleep(0)  # Sends the request, so that the node works meanwhile.
                await self._add(writer, page)
                self.tally.imported = writer.entries
                on_page()
                if not request.page_token:
                    break
        finally:
            await _abandon([] if ahead is None else [ahead])
        await asyncio.to_thread(writer.finish)
        self.size = writer.size

    async def _paced_page(self, request: pb.ScanRequest) -> tuple[BackupPage, str]:
        await self._pacer.wait(request.page_size)
        return await self._complete_page(request)

    async def _add(self, writer: BackupWriter, page: BackupPage) -> None:
        tokens = list(filter(None, map(attrgetter("pieces_token"), page.entries)))
        if tokens:
            page = BackupPage.of(page.wall_ms, [entry for entry in page.entries if not entry.pieces_token])
        await asyncio.to_thread(writer.add, page)
        for token in tokens:
            await self._add_pieces(writer, token)

    async def _add_pieces(self, writer: BackupWriter, token: str) -> None:
        request = pb.ScanRequest(prefix=self._prefix, page_token=token, include_values=True, read_only=True)
        while request.page_token:
            page, request.page_token = await self._complete_page(request)
            await asyncio.to_thread(writer.add, page)

    async def _complete_page(self, request: pb.ScanRequest) -> tuple[BackupPage, str]:
        """Returns a page and the next token. Asks again for SETTLE_SECONDS if entries are missing."""
        give_up_at = time.monotonic() + SETTLE_SECONDS
        while not self._is_stopped:
            # Taken before the call, so that no entry lives longer than it would have.
            wall_ms = self._clock.wall_ms()
            page = await call_with_retries(partial(self._client.scan_page, request))
            if not page.unreachable:
                token, page.next_page_token = page.next_page_token, ""
                return BackupPage(wall_ms, page), token
            if time.monotonic() >= give_up_at:
                raise IncompleteBackup(f"the entries of {', '.join(page.unreachable)} could not all be read")
            await asyncio.sleep(_POLL_SECONDS)
        raise IncompleteBackup("it was stopped")


class Restore:
    """Writes the entries of a backup into a cluster.

    `tally.kept` counts keys that the cluster already had, and `tally.gone` entries that have expired.
    """

    position: Position | None = None
    """Always None: an interrupted restore starts from the beginning."""

    def __init__(
        self,
        client: Client,
        backup: BackupReader,
        clock: Clock,
        prefix: str = "",
        *,
        overwrite: bool = False,
        rate: int | None = None,
        namespaces: Iterable[str] = (),
        arrivals: Arrivals | None = None,
    ) -> None:
        """With `overwrite`, entries of the backup replace those of the cluster.

        `restored` counts the `namespaces` separately, however many others there are.
        """
        self.tally = KeyTally()
        self.restored = NamespaceCounts(namespaces)
        self.is_complete = False
        self._client = client
        self._nodes = client.nodes
        self._backup = backup
        self._arrivals = arrivals
        self._clock = clock
        self._prefix = prefix
        self._overwrite = overwrite
        self._pacer = Pacer(rate)
        self._batch_size = batch_size(rate, PAGE_SIZE)
        self._is_stopped = False
        self._in_flight: deque[asyncio.Task[None]] = deque()

    def stop(self) -> None:
        """Lets `run` return when the batches in flight are done."""
        self._is_stopped = True

    async def run(self, on_batch: Callable[[], None] = lambda: None) -> None:
        """Restores the entries, and calls `on_batch` after each batch.

        Raises CacheServiceError if the cluster rejects a whole call, UnusableBackup, or OSError.
        """
        try:
            has_ended = await self._start_batches(on_batch)
            await self._drain(0, on_batch)
            self.is_complete = has_ended
        finally:
            await _abandon(self._in_flight)

    async def _start_batches(self, on_batch: Callable[[], None]) -> bool:
        """Returns False if it was stopped before the end."""
        pages, first_piece = self._backup.pages(), self._backup.mark
        while (page := await asyncio.to_thread(next, pages, None)) is not None:
            if not _is_small(page):
                await self._drain(0, on_batch)
            if page.entries and page.entries[0].HasField("piece"):
                # Only the last piece shows that the version did not get lost during the backup.
                entry = page.entries[0]
                first_piece = first_piece if entry.piece.first_element else self._backup.mark
                if self._is_stopped:
                    return False
                if entry.piece.last and entry.key.startswith(self._prefix):
                    await self._restore_large(first_piece)
                    on_batch()
                elif entry.piece.last:
                    self.tally.not_selected += 1
                continue
            selected = list(page.entries)
            if self._prefix:
                selected = [entry for entry in selected if entry.key.startswith(self._prefix)]
            self.tally.not_selected += len(page.entries) - len(selected)
            for entries in batched(selected, self._batch_size, strict=False):
                await self._pacer.wait(len(entries))
                if self._is_stopped:
                    return False
                self._in_flight.append(asyncio.create_task(self._restore(entries, page.wall_ms)))
                await self._drain(MAX_IN_FLIGHT - 1 if _is_small(page) else 0, on_batch)
        return True

    async def _drain(self, left: int, on_batch: Callable[[], None]) -> None:
        """Waits until at most `left` batches are in flight."""
        while len(self._in_flight) > left:
            await self._in_flight.popleft()
            on_batch()

    async def _restore_large(self, start: Mark) -> None:
        """Restores the collection whose first piece is at `start`."""
        page = await asyncio.to_thread(next, self._backup.pages(start))
        wall_ms, [entry] = page.wall_ms, page.entries
        entry.value = b""
        await self._pacer.wait(1)

        async def send() -> None:
            request = self._request(entry, max(0, self._clock.wall_ms() - wall_ms) / 1_000)
            size = entry.piece.contents_bytes
            response = request and await upload(self._client, request, self._pieces(start), size)
            if request is None or response is None:
                self.tally.gone += 1
            else:
                self._count([(request, response)])

        try:
            await call_with_retries(send, sum(RETRY_SECONDS))
        except CacheServiceError as error:
            self.tally.leave_out(reason_of(error), entry.key)

    async def _pieces(self, start: Mark) -> AsyncIterator[bytes]:
        pages, is_last = self._backup.pages(start), False
        while not is_last:
            [entry] = (await asyncio.to_thread(next, pages)).entries
            is_last = entry.piece.last
            if not _is_expired_hash(entry.value, self._clock.wall_ms()):
                yield entry.value

    async def _restore(self, entries: Sequence[driver_pb2.EntryInfo], wall_ms: int) -> None:
        elapsed = max(0, self._clock.wall_ms() - wall_ms) / 1_000
        requests = [request for entry in entries if (request := self._request(entry, elapsed)) is not None]
        self.tally.gone += len(entries) - len(requests)
        for pause in RETRY_SECONDS:
            requests = await self._write(requests, may_retry=True)
            if not requests:
                return
            await asyncio.sleep(pause)
        await self._write(requests, may_retry=False)

    def _request(self, entry: driver_pb2.EntryInfo, elapsed: float) -> driver_pb2.SetRequest | None:
        """Builds the SetRequest for an entry backed up `elapsed` seconds ago; None if it has expired."""
        if entry.collection and entry.value and _is_expired_hash(entry.value, self._clock.wall_ms()):
            return None
        request = write_of(entry)
        request.if_absent = not self._overwrite
        if entry.ttl_seconds or entry.expired_seconds:
            left = entry.ttl_seconds - entry.expired_seconds - elapsed
            request.ttl_seconds = max(_MIN_TTL_SECONDS, left)
            if left <= 0:
                request.stale_seconds = max(0, entry.stale_seconds + left)
                request.stale_if_error_seconds = max(0, entry.stale_if_error_seconds + left)
                if max(request.stale_seconds, request.stale_if_error_seconds) < _MIN_TTL_SECONDS:
                    return None
        return request

    async def _write(
        self, requests: list[driver_pb2.SetRequest], *, may_retry: bool
    ) -> list[driver_pb2.SetRequest]:
        """Writes a batch and counts the outcomes. Returns the requests to retry."""
        if not requests:
            return []
        batch = driver_pb2.BatchSetRequest(requests=requests)
        try:
            response = await call_with_retries(
                lambda: self._nodes.call(
                    lambda node, timeout: node.driver.BatchSet(batch, timeout=timeout), idempotent=True
                )
            )
        except (ResourceExhausted, InvalidArgument) as error:
            if isinstance(error, TRANSIENT):
                raise
            # The request exceeds the cluster's max_message_bytes.
            if len(requests) == 1:
                self.tally.leave_out(reason_of(error), requests[0].key)
                return []
            halves = requests[: len(requests) // 2], requests[len(requests) // 2 :]
            return [request for half in halves for request in await self._write(half, may_retry=may_retry)]
        retries: list[driver_pb2.SetRequest] = []
        answered: list[tuple[driver_pb2.SetRequest, driver_pb2.SetResponse]] = []
        for request, result in zip(requests, response.results, strict=True):
            if result.HasField("error"):
                refusal = from_status(result.error)
                if may_retry and isinstance(refusal, TRANSIENT):
                    retries.append(request)
                else:
                    self.tally.leave_out(reason_of(refusal), request.key)
            else:
                answered.append((request, result.response))
        self._count(answered)
        return retries

    def _count(self, writes: Sequence[tuple[driver_pb2.SetRequest, driver_pb2.SetResponse]]) -> None:
        for request, response in writes:
            if response.outcome == pb.SET_OUTCOME_STORED:
                self.tally.imported += 1
                self.restored.add(request.key)
            else:
                self.tally.kept += 1
        if self._arrivals is not None:
            self._arrivals.add([arrival(request.key, request.ttl_seconds) for request, _ in writes])


def _is_small(page: BackupPage) -> bool:
    """Whether the page may be in memory beside others. Only one with a single entry can exceed 1 MiB."""
    return len(page.entries) != 1


async def _abandon(tasks: Collection[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def _is_expired_hash(packed: bytes, wall_ms: int) -> bool:
    """Whether an encoded collection is a hash whose fields have all expired at `wall_ms`."""
    try:
        return not PackedHash(packed, now=wall_ms).has_fields()
    except WrongKind:
        return False


# File format: the line "cacheservice backup 3" is followed by records. Each has the size of its data
# (4 bytes), its kind (1 byte), a time in milliseconds since 1970 (8 bytes) and a checksum (8 bytes), least
# significant byte first, and then the data as a frame of zstandard. The checksum (XXH3) covers the record and
# the checksum before it. The kinds are:
#
#     0  the first record: the `Header` as JSON
#     1  a `ScanResponse` of driver.proto, whose times to live count from the record's time
#     2  the last record: JSON with the number of `entries`
#
# A large collection takes consecutive records, each with one entry that has a `piece`. It counts from a piece
# whose `first_element` is 0 to the `last` one. Pieces without a last one are ignored: the backup had to begin
# that key again.
#
# The classes below use blocking I/O.


class UnusableBackup(Exception):
    """The file is truncated, corrupt, of another format version, or not a backup."""


class Header(NamedTuple):
    """First record of a backup file: the source cluster, the key prefix and the start time."""

    cluster_id: str
    prefix: str
    began_ms: int
    """When the backup was begun, in milliseconds since 1970."""


class BackupPage(NamedTuple):
    """One page of scanned entries, stored as one record of a backup file."""

    wall_ms: int
    """The moment from which the entries' times to live count, in milliseconds since 1970."""
    response: driver_pb2.ScanResponse
    """It has nothing but entries. Copying them into another message takes ten times as long as saving it."""

    @classmethod
    def of(cls, wall_ms: int, entries: Iterable[driver_pb2.EntryInfo]) -> BackupPage:
        return cls(wall_ms, driver_pb2.ScanResponse(entries=entries))

    @property
    def entries(self) -> Sequence[driver_pb2.EntryInfo]:
        return self.response.entries


class Mark(NamedTuple):
    """Where a record of a backup file begins."""

    offset: int
    checksum: int
    """That of the record before."""


_START: Final = Mark(len(FIRST_LINE), 0)


class BackupWriter:
    """Writes a backup, which no reader accepts before `finish`. Every method may raise OSError."""

    def __init__(self, file: IO[bytes], header: Header) -> None:
        self.entries = 0
        self.size = file.write(FIRST_LINE)
        """Number of bytes written so far."""
        self._file = file
        self._compressor = ZstdCompressor(level=1)
        self._checksum = 0
        self._write(_HEADER, json.dumps(header._asdict()).encode())

    def add(self, page: BackupPage) -> None:
        self._write(_PAGE, page.response.SerializeToString(), page.wall_ms)
        is_piece = len(page.entries) == 1 and page.entries[0].HasField("piece")
        self.entries += page.entries[0].piece.last if is_piece else len(page.entries)

    def finish(self) -> None:
        self._write(_FOOTER, json.dumps({"entries": self.entries}).encode())
        self._file.flush()

    def _write(self, kind: int, content: bytes, wall_ms: int = 0) -> None:
        data = self._compressor.compress(content)
        self._checksum = _checksum(self._checksum, kind, wall_ms, data)
        self.size += self._file.write(_RECORD.pack(len(data), kind, wall_ms, self._checksum) + data)


class BackupReader:
    """Verifies a backup file and reads its pages. Methods raise UnusableBackup or OSError."""

    def __init__(self, file: IO[bytes]) -> None:
        """Verifies the checksums of the whole file, which must be seekable."""
        self._file = file
        self.mark = _START
        """Where the latest record begins that was read."""
        header, footer = b"", b""
        for kind, _, data in self._records(_START):
            if kind == _HEADER:
                header = _decompress(data)
            elif kind == _FOOTER:
                footer = _decompress(data)
        self.header = Header(**_fields_in(header, cluster_id=str, prefix=str, began_ms=int))
        self.entries: int = _fields_in(footer, entries=int)["entries"]

    def pages(self, start: Mark = _START) -> Iterator[BackupPage]:
        """Yields the pages from `start` on. Several such iterators may take turns."""
        for kind, wall_ms, data in self._records(start):
            if kind == _PAGE:
                try:
                    yield BackupPage(wall_ms, driver_pb2.ScanResponse.FromString(_decompress(data)))
                except DecodeError:
                    raise UnusableBackup("it is damaged: a page cannot be decoded") from None

    def _records(self, start: Mark) -> Iterator[tuple[int, int, bytes]]:
        """Yields kind, time and compressed data of each record, up to the footer."""
        file = self._file
        end = file.seek(0, os.SEEK_END)
        file.seek(0)
        _check_first_line(file.read(len(FIRST_LINE)))
        (offset, checksum), kind = start, _HEADER
        while kind != _FOOTER:
            self.mark = Mark(file.seek(offset), checksum)
            size, kind, wall_ms, expected = _RECORD.unpack(self._read(_RECORD.size, end))
            data = self._read(size, end)
            checksum = _checksum(checksum, kind, wall_ms, data)
            if checksum != expected or kind > _FOOTER:
                raise UnusableBackup(f"it is damaged: the record at byte {offset:,} has a wrong checksum")
            offset += _RECORD.size + size
            yield kind, wall_ms, data
        if offset != end:
            raise UnusableBackup(f"{end - offset:,} bytes follow its end")

    def _read(self, size: int, end: int) -> bytes:
        fits = size <= min(MAX_RECORD_BYTES, end - self._file.tell())
        data = self._file.read(size) if fits else b""
        if len(data) < size:
            raise UnusableBackup(
                "it is incomplete: the backup did not finish, or the file was cut or damaged"
            )
        return data


@contextmanager
def created(path: Path, *, overwrite: bool) -> Iterator[IO[bytes]]:
    """Yields a private temporary file, which is synced and renamed to `path` if the block succeeds.

    Raises FileExistsError if `path` exists and `overwrite` is false, and OSError for I/O errors.
    """
    unfinished = path.with_name(f"{path.name}.{secrets.token_hex(4)}.unfinished")
    raw = create_private(unfinished)
    try:
        with BufferedWriter(raw) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        if overwrite:
            unfinished.replace(path)
        else:
            _rename_no_replace(unfinished, path)
        sync_folder(path.parent)
    finally:
        unfinished.unlink(missing_ok=True)


def _rename_no_replace(unfinished: Path, path: Path) -> None:
    try:
        os.link(unfinished, path)
    except OSError:
        # Some file systems have no hard links.
        if os.path.lexists(path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path)) from None
        unfinished.rename(path)


def _checksum(previous: int, kind: int, wall_ms: int, data: bytes) -> int:
    """Returns a record's checksum, chained to the previous one to detect missing or reordered records."""
    return xxh3_64_intdigest(data, xxh3_64_intdigest(_RECORD.pack(len(data), kind, wall_ms, previous)))


def _fields_in(text: bytes, **kinds: type) -> dict[str, Any]:
    """Returns some fields of a JSON object. They must have these types, and numbers must not be negative."""
    with suppress(ValueError, TypeError, KeyError, RecursionError):
        found = json.loads(text)
        fields = {name: found[name] for name in kinds}
        is_negative = any(type(each) is int and each < 0 for each in fields.values())
        if {name: type(each) for name, each in fields.items()} == kinds and not is_negative:
            return fields
    raise UnusableBackup("its header or footer has an unsupported format")


def _decompress(data: bytes) -> bytes:
    try:
        if 0 <= frame_content_size(data) <= MAX_RECORD_BYTES:
            return ZstdDecompressor().decompress(data)
    except ZstdError:
        pass
    raise UnusableBackup("it is damaged: a record cannot be decompressed")


def _check_first_line(line: bytes) -> None:
    if line.startswith((b"cacheservice snap", b"cacheservice jour")):
        raise UnusableBackup(
            "it is a node's snapshot or journal; docs/operations/backup.md says how to put those back"
        )
    if FIRST_LINE.startswith(line):
        return
    if line.startswith(TITLE):
        raise UnusableBackup(f"its format is not {FORMAT}, which this version reads")
    raise UnusableBackup("it is not a file of `cacheservice backup`")
