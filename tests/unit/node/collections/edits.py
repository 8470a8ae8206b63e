"""What an edit makes, here and on a replica."""

from cacheservice.node.collections.edit import Edit, Patch
from cacheservice.node.collections.hashes import NEVER, ExpiringValue


def made(edit: Edit | None, old: bytes = b"", start: int = 0) -> bytes:
    """Returns the new value. A replica that has the old one must get the same from a patch.

    `start` is where the old value began in what the edit was made of.
    """
    if edit is None:
        return old
    value = edit.value()
    if value:
        assert edit.value(b"head") == b"head" + value
        patch = Patch.of(1, edit.parts, start)
        assert patch.applied(b"head", memoryview(old)) == b"head" + value
    return value


def expiring(values: dict[bytes, bytes], expires: int = NEVER) -> dict[bytes, ExpiringValue]:
    """Returns fields of a hash that all expire at the same time."""
    return {field: (value, expires) for field, value in values.items()}
