"""The callback interface through which an HTTP/2 stream delivers messages and events."""

from dataclasses import dataclass
from typing import Final, Protocol


@dataclass(frozen=True, slots=True)
class End:
    """How a stream ended."""

    headers: dict[str, str]
    """Trailers of the peer, with the status of the call; empty if it sent none."""
    reason: str = ""
    """Reason why there are no trailers."""
    was_refused: bool = False
    """Whether the peer has certainly not started to process the call."""


class Receiver(Protocol):
    """Handles the events of a stream."""

    def message_received(self, message: bytes) -> None: ...

    def headers_received(self, headers: dict[str, str]) -> None:
        """Called on a client with the response headers, unless the response is Trailers-Only."""

    def sending_ended(self) -> None:
        """Called when the peer has sent its last message; it may still receive."""

    def stream_ended(self, end: End) -> None:
        """Called once, last of all, when nothing more is received and all queued data was sent. Not called if
        this side has cancelled the stream."""

    def writable(self) -> None:
        """Called when queued data was sent; see `Stream.is_blocked`."""


class NullReceiver:
    """Ignores all events. It is the receiver of a stream that was refused or has ended."""

    def message_received(self, message: bytes) -> None: ...

    def headers_received(self, headers: dict[str, str]) -> None: ...

    def sending_ended(self) -> None: ...

    def stream_ended(self, end: End) -> None: ...

    def writable(self) -> None: ...


NULL_RECEIVER: Final = NullReceiver()
ENDED_LOCALLY: Final = End({})
"""The end of a stream that a server has finished."""
