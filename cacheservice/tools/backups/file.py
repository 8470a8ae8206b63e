"""The file of a backup: a line with the version of the format, a header, pages of entries, and a footer.

docs/backup.md has the details. Everything here blocks.
"""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from io import BufferedWriter
from pathlib import Path
from struct import Struct
from typing import IO, Final, NamedTuple

from google.protobuf.message import DecodeError
from pydantic import BaseModel, NonNegativeInt, ValidationError
from xxhash import xxh3_64_intdigest
from zstandard import ZstdCompressor, ZstdDecompressor, ZstdError, frame_content_size

from cacheservice.files import create_private, sync_folder
from cacheservice.v1 import cache_pb2 as pb

TITLE: Final = b"cacheservice backup "
FORMAT: Final = 1
FIRST_LINE: Final = TITLE + b"%d\n" % FORMAT
MAX_RECORD_BYTES: Final = 1 << 30
"""More than any page of a scan has, compressed or not."""

_RECORD: Final = Struct("<IBQQ")
"""Size of the data, kind, time in milliseconds since 1970, and checksum."""
_HEADER, _PAGE, _FOOTER = range(3)


class UnusableBackup(Exception):
    """The file is incomplete, damaged, of another version, or no backup."""


class Header(BaseModel):
    """Where the entries are from."""

    cluster_id: str
    prefix: str
    began_ms: NonNegativeInt
    """When the backup was begun, in milliseconds since 1970."""


class _Footer(BaseModel):
    entries: NonNegativeInt


class BackupPage(NamedTuple):
    """Entries that were read together."""

    wall_ms: int
    """The moment from which their times to live count, in milliseconds since 1970."""
    entries: Sequence[pb.EntryInfo]


class BackupWriter:
    """Writes a backup, which no reader accepts before `finish`. Every method may raise OSError."""

    def __init__(self, file: IO[bytes], header: Header) -> None:
        self.entries = 0
        self.size = file.write(FIRST_LINE)
        """Number of bytes written so far."""
        self._file = file
        self._compressor = ZstdCompressor(level=1)
        self._checksum = 0
        self._write(_HEADER, header.model_dump_json().encode())

    def add(self, page: BackupPage) -> None:
        self._write(_PAGE, pb.ScanResponse(entries=page.entries).SerializeToString(), page.wall_ms)
        self.entries += len(page.entries)

    def finish(self) -> None:
        self._write(_FOOTER, _Footer(entries=self.entries).model_dump_json().encode())
        self._file.flush()

    def _write(self, kind: int, content: bytes, wall_ms: int = 0) -> None:
        data = self._compressor.compress(content)
        self._checksum = _checksum(self._checksum, kind, wall_ms, data)
        self.size += self._file.write(_RECORD.pack(len(data), kind, wall_ms, self._checksum) + data)


class BackupReader:
    """Reads a backup that has been verified completely. Methods raise UnusableBackup, and OSError."""

    def __init__(self, file: IO[bytes]) -> None:
        """Reads the whole file, which must be seekable."""
        self._file = file
        header, footer = b"", b""
        for kind, _, data in self._records():
            if kind == _HEADER:
                header = _expanded(data)
            elif kind == _FOOTER:
                footer = _expanded(data)
        try:
            self.header = Header.model_validate_json(header)
            self.entries = _Footer.model_validate_json(footer).entries
        except ValidationError:
            raise UnusableBackup("its header or footer is not of this version") from None

    def pages(self) -> Iterator[BackupPage]:
        for kind, wall_ms, data in self._records():
            if kind == _PAGE:
                try:
                    yield BackupPage(wall_ms, pb.ScanResponse.FromString(_expanded(data)).entries)
                except DecodeError:
                    raise UnusableBackup("it is damaged: a page cannot be decoded") from None

    def _records(self) -> Iterator[tuple[int, int, bytes]]:
        """Yields kind, time and compressed data of each record, up to the footer."""
        file = self._file
        end = file.seek(0, os.SEEK_END)
        file.seek(0)
        _check_first_line(file.read(len(FIRST_LINE)))
        checksum, kind = 0, _HEADER
        while kind != _FOOTER:
            offset = file.tell()
            size, kind, wall_ms, expected = _RECORD.unpack(self._read(_RECORD.size, end))
            data = self._read(size, end)
            checksum = _checksum(checksum, kind, wall_ms, data)
            if checksum != expected or kind > _FOOTER:
                raise UnusableBackup(f"it is damaged: the record at byte {offset:,} has a wrong checksum")
            yield kind, wall_ms, data
        if file.tell() != end:
            raise UnusableBackup(f"{end - file.tell():,} bytes follow its end")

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
    """Yields a private file that gets the name `path` once the block has ended well and it is on the disk.

    Raises FileExistsError if that name is taken by then, unless it may `overwrite`; and OSError.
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
            _name_if_free(unfinished, path)
        sync_folder(path.parent)
    finally:
        unfinished.unlink(missing_ok=True)


def _name_if_free(unfinished: Path, path: Path) -> None:
    try:
        os.link(unfinished, path)
    except OSError:
        # Some file systems have no hard links.
        if os.path.lexists(path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path)) from None
        unfinished.rename(path)


def _checksum(previous: int, kind: int, wall_ms: int, data: bytes) -> int:
    """Depends on all earlier records, so that none can be missing or out of order."""
    return xxh3_64_intdigest(data, xxh3_64_intdigest(_RECORD.pack(len(data), kind, wall_ms, previous)))


def _expanded(data: bytes) -> bytes:
    try:
        if 0 <= frame_content_size(data) <= MAX_RECORD_BYTES:
            return ZstdDecompressor().decompress(data)
    except ZstdError:
        pass
    raise UnusableBackup("it is damaged: a record cannot be decompressed")


def _check_first_line(line: bytes) -> None:
    if line.startswith((b"cacheservice snap", b"cacheservice jour")):
        raise UnusableBackup("it is a node's snapshot or journal; docs/backup.md says how to put those back")
    if FIRST_LINE.startswith(line):
        return
    if line.startswith(TITLE):
        raise UnusableBackup(f"its format is not {FORMAT}, which this version reads")
    raise UnusableBackup("it is not a file of `cacheservice backup`")
