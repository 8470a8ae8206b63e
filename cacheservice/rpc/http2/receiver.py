"""What handles the events of a stream."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Protocol


@dataclass(frozen=True, slots=True)
class End:
    """How a stream ended."""

    headers: dict[str, str]
    """Trailers of the peer, with the status of the call; empty if it sent none."""
    why: str = ""
    """Reason why there are no trailers."""
    was_refused: bool = False
    """Whether the peer has certainly not started to process the call."""


class Receiver(Protocol):
    """Handles the events of a stream."""

    def message_received(self, message: bytes) -> None: ...

    def headers_received(self, headers: dict[str, str]) -> None:
        """Called with the first headers of a server's answer, unless they are also the trailers."""

    def sending_ended(self) -> None:
        """Called when the peer has sent its last message; it may still receive."""

    def stream_ended(self, end: End) -> None:
        """Called once, last of all, when nothing more is received and all queued data was sent. Not called if
        this side has cancelled the stream."""

    def writable(self) -> None:
        """Called when queued data was sent; see `Stream.is_blocked`."""


class Nobody:
    """Ignores what is sent to a call that was refused."""

    def message_received(self, message: bytes) -> None: ...

    def headers_received(self, headers: dict[str, str]) -> None: ...

    def sending_ended(self) -> None: ...

    def stream_ended(self, end: End) -> None: ...

    def writable(self) -> None: ...


NOBODY: Final = Nobody()
ENDED_HERE: Final = End({})
"""The end of a stream that a server has finished."""
