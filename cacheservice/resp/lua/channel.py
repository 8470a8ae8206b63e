"""The node's ends of the pipes to the interpreter's process. worker.py describes the messages."""

import os
import select
from collections.abc import Callable
from marshal import dumps
from time import perf_counter
from typing import Any, Final, TypeAlias

from cacheservice.resp.protocol import Parser, encode
from cacheservice.resp.table import short_number

WAIT_SECONDS: Final = 10
"""Time after which a child that neither computes nor responds is given up."""
_CHECK_SECONDS: Final = 0.002
"""Interval at which a running script's CPU time is read, which is a system call."""
_EXACT: Final = 2.0**53

_read: Final = os.read
_write: Final = os.write

Call: TypeAlias = Callable[[list[bytes], int], Any]
"""Executes a command, and returns its reply for a RESP version as bytes, floats, lists and dicts."""


class Channel:
    """Its methods block, and raise OSError or ProtocolError.

    A round trip through pipes takes a third less time than one through a socket.
    """

    def __init__(self, to_child: int, from_child: int, max_message_bytes: int) -> None:
        os.set_blocking(to_child, False)
        self._to_child = to_child
        self._from_child = from_child
        self._poll_output = _poller(to_child, select.POLLOUT)
        self._poll_input = _poller(from_child, select.POLLIN)
        self._parser = Parser(max_message_bytes)

    def send(self, message: Any) -> None:
        data = dumps(message, 2)  # Later versions share equal objects.
        done: int = _write(self._to_child, data)  # The child has read all earlier messages.
        while done < len(data):
            _wait(self._poll_output)
            done += _write(self._to_child, memoryview(data)[done:])

    def receive(self) -> list[bytes]:
        while (message := self._parser.next_command()) is None:
            _wait(self._poll_input)
            data = _read(self._from_child, 65_536)
            if not data:
                raise ConnectionError("its process has ended, possibly for lack of memory")
            self._parser.feed(data)
        return message

    def serve(self, call: Call, time_left: Callable[[float], float]) -> list[bytes]:
        """Executes the commands of a script, and returns its last message.

        `time_left` gets the seconds that the script has used in Lua, and raises if none are left.
        """
        lua_seconds, check_at = 0.0, perf_counter() + _CHECK_SECONDS
        failure: object = None
        returned: object = None
        while True:
            message = self.receive()
            head = message.pop(0)
            if (number := short_number(head)) >= 0:
                if (now := perf_counter()) > check_at:
                    check_at = now + _CHECK_SECONDS
                    time_left(lua_seconds)
                line, version = number // 10, number % 10
                reply = call(message, version) if failure is None else failure
                if not line:
                    self.send(reply)
                elif isinstance(reply, dict) and b"err" in reply:
                    failure = reply[b"err"], line
            elif head == b"LAST":
                returned = call(message, 2) if failure is None else None
            elif head == b"USED":
                lua_seconds = max(lua_seconds, int(message[0]) / 1e9)
                self.send(time_left(lua_seconds))
            elif failure is None and returned is None:
                return [head, *message]
            elif isinstance(returned, bytes):
                return [head, encode(returned, 2), message[1]]
            elif isinstance(returned, float) and abs(returned) < _EXACT:
                return [head, encode(int(returned), 2), message[1]]
            else:
                self.send((returned,) if failure is None else failure)
                return self.receive()


def _poller(descriptor: int, event: int) -> Callable[[int], object]:
    polling = select.poll()
    polling.register(descriptor, event)
    return polling.poll


def _wait(poll: Callable[[int], object]) -> None:
    if not poll(WAIT_SECONDS * 1_000):
        raise TimeoutError("timed out")
