"""Keeps the later changes of a key from reaching a replica before a completion record does.

A later state includes the recorded write. A replica that got it first and then became the primary could not
answer the retries of the key's writes, and would have the elements of a pop nowhere. Requests on one lane
(`Transport.lane`) keep their order. One for another lane is held back until the record has arrived.
"""

from collections import deque
from collections.abc import Sequence
from functools import partial

from cacheservice.node.changes import Change
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.shard.completions import has_records
from cacheservice.util.eager_future import EagerFuture, as_eager


class _Sent:
    """A request with records of `keys`, which the replica has not confirmed."""

    def __init__(self, keys: list[str], lane: object) -> None:
        self.keys = keys
        self.lane = lane


class _Held:
    """A request that has yet to be sent."""

    def __init__(self, changes: Sequence[Change], timeout_ms: int) -> None:
        self.changes = changes
        self.timeout_ms = timeout_ms
        self.response: EagerFuture[list[int]] = EagerFuture()

    def on_response(self, response: EagerFuture[list[int]]) -> None:
        self.response.deliver(versions_in(response))


class RecordOrder:
    """Sends changes to one replica in one term."""

    def __init__(self, transport: Transport, node_id: str, term: int) -> None:
        self.term = term
        self._transport = transport
        self._node_id = node_id
        self._sent: dict[str, _Sent] = {}
        """The latest record of each key. The earlier ones have arrived, or are ahead of it on its lane."""
        self._held: deque[_Held] = deque()
        self._last_held: dict[str, _Held] = {}
        """By key. Later requests for it are held too, because in_flight.py relies on each lane's order."""
        self._has_failed = False
        """Whether a record may never arrive. That ends the term, and the next one sends the keys' states."""

    def send(self, changes: Sequence[Change], lane: object, timeout_ms: int) -> EagerFuture[list[int]]:
        """Like `Transport.replicate`. Once a record may be lost, it sends nothing and gives no versions."""
        if not (self._has_failed or self._overtakes(changes, lane) or self._follows_held(changes)):
            return self._send_now(changes, lane, timeout_ms)
        held = _Held(changes, timeout_ms)
        self._held.append(held)
        for change in changes:
            self._last_held[change.key] = held
        self._release()
        return held.response

    def _overtakes(self, changes: Sequence[Change], lane: object) -> bool:
        if self._sent:
            for change in changes:
                sent = self._sent.get(change.key)
                if sent is not None and sent.lane != lane:
                    return True
        return False

    def _follows_held(self, changes: Sequence[Change]) -> bool:
        return len(self._held) > 0 and any(change.key in self._last_held for change in changes)

    def _send_now(self, changes: Sequence[Change], lane: object, timeout_ms: int) -> EagerFuture[list[int]]:
        request = as_eager(
            self._transport.replicate(self._node_id, changes, term=self.term, timeout_ms=timeout_ms)
        )
        if keys := [change.key for change in changes if has_records(change.completions)]:
            sent = _Sent(keys, lane)
            for key in keys:
                self._sent[key] = sent
            request.when_done(partial(self._on_response, sent))
        return request

    def _on_response(self, sent: _Sent, response: EagerFuture[list[int]]) -> None:
        self._has_failed = self._has_failed or not versions_in(response)
        for key in sent.keys:
            if self._sent.get(key) is sent:
                del self._sent[key]
        self._release()

    def _release(self) -> None:
        """Sends or fails the held requests in order, up to the first that would overtake a record."""
        while self._held:
            held = self._held[0]
            if self._has_failed:
                held.response.future.set_result([])
            else:
                lane = self._transport.lane(self._node_id, held.changes)
                if self._overtakes(held.changes, lane):
                    return
                self._send_now(held.changes, lane, held.timeout_ms).when_done(held.on_response)
            self._held.popleft()
            for change in held.changes:
                if self._last_held.get(change.key) is held:
                    del self._last_held[change.key]


def versions_in(response: EagerFuture[list[int]]) -> list[int]:
    """Returns the versions in a replica's response; none if the request has failed."""
    try:
        return [] if response.cancelled() else response.result()
    except PeerUnreachable:
        return []
