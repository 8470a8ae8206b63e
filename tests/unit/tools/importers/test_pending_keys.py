"""The queues of the keys that a mirror has to copy."""

from __future__ import annotations

from cacheservice.tools.importers.mirror import PendingKeys


def test_a_key_that_is_deferred_waits_once_and_holds_the_offset_back() -> None:
    pending = PendingKeys()
    pending.add({b"large": False, b"small": True}, 10)
    assert pending.take(10) == {b"large": False, b"small": True}
    pending.add({b"large": True}, 20)
    pending.complete(deferred=[b"large"])
    pending.add({b"large": False, b"small": True}, 30)
    assert pending.take(10) == {b"small": True}
    pending.complete()
    assert (len(pending), pending.has_new, pending.copied_up_to(40)) == (1, False, 10)
    assert pending.take(1, deferred=True) == {b"large": True}
    pending.add({b"large": True}, 40)
    assert pending.copied_up_to(50) == 10
    pending.complete()
    assert (pending.has_new, pending.copied_up_to(50)) == (True, 40)


def test_what_was_taken_before_everything_was_removed_is_not_deferred() -> None:
    pending = PendingKeys()
    pending.add({b"large": True}, 10)
    pending.take(1)
    pending.clear()
    pending.complete(deferred=[b"large"])
    assert (len(pending), pending.copied_up_to(20)) == (0, 20)
