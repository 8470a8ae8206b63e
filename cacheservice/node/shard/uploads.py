"""Collections that a client sends in pieces. They are staged on the primary, and stored by a last Set.

An upload is staged under its id and the number of its pieces so far, so that no piece counts twice, and none
can be missing. The stored collection has the id among its request ids, for a retry of that last Set.
"""

from cacheservice.errors import CacheServiceError
from cacheservice.node.collections.edit import Edit, edit_to
from cacheservice.node.collections.encoding import has_expiring_fields
from cacheservice.node.collections.forms import fitted
from cacheservice.node.collections.large import Large, encode_deltas
from cacheservice.node.collections.pieces import with_piece
from cacheservice.node.collections.stored import StoredCollection
from cacheservice.node.operations import NotStored, Upload
from cacheservice.node.shard import large
from cacheservice.node.shard.shard import Shard
from cacheservice.store import is_collection, value_start


def is_stored(shard: Shard, packed: bytes | None, upload: Upload) -> bool:
    """Whether the key's entry comes from this upload."""
    if packed is None or not is_collection(packed):
        return False
    stored = StoredCollection(packed, value_start(packed), 0, shard.clock.wall_ms(), shard.random)
    return stored.is_duplicate(upload.id)


def stage(shard: Shard, key: str, upload: Upload, piece: bytes) -> NotStored | None:
    """Adds a piece to an upload. Returns None if it is to be stored now, and otherwise why it is not.

    Raises InvalidArgument, WrongKind or ResourceExhausted, and then has given the upload up.
    """
    staged = shard.staging.get(key, _sender(upload, upload.pieces))
    if upload.commits:
        return NotStored.UPLOAD_UNKNOWN if staged is None else None
    if shard.staging.get(key, _sender(upload, upload.pieces + 1)) is not None:
        return NotStored.STAGED
    if staged is None and upload.pieces:
        return NotStored.UPLOAD_UNKNOWN
    try:
        large.check_memory(shard, key, upload.contents_bytes)
        if has_expiring_fields(piece, 0):
            shard.namespaces.check_expiring_fields(key)
        after = with_piece(Large(piece[0]) if staged is None else staged, piece)
        large.check_write(shard, key, after, None)
        previous, sender = _sender(upload, upload.pieces), _sender(upload, upload.pieces + 1)
        shard.staging.put_upload(key, previous, sender, after.committed(), shard.account())
    except CacheServiceError:
        drop(shard, key, upload)
        raise
    shard.disk.staged(key, encode_deltas(after.pending()), after.base, after.revision)
    return NotStored.STAGED


def take(shard: Shard, key: str, upload: Upload) -> Edit:
    """Ends an upload that `stage` has found complete. Returns the entry's value, with its request ids."""
    staged = shard.staging.get(key, _sender(upload, upload.pieces))
    assert staged is not None
    drop(shard, key, upload)
    edit = fitted(edit_to(staged))
    empty = StoredCollection(b"", 0, 0, shard.clock.wall_ms(), shard.random)
    return Edit(b"", empty.with_ids(edit.parts, upload.id), edit.large)


def drop(shard: Shard, key: str, upload: Upload) -> None:
    shard.staging.drop(key, _sender(upload, upload.pieces))


def _sender(upload: Upload, pieces: int) -> str:
    return f"upload {upload.id.hex()} {pieces}"
