"""The node's end of the socket to the interpreter's process. worker.py describes the messages."""

from __future__ import annotations

from collections.abc import Callable
from marshal import dumps
from socket import socket
from time import perf_counter
from typing import Any, Final, TypeAlias

from cacheservice.resp.protocol import Parser
from cacheservice.resp.table import short_number

_CHECK_SECONDS: Final = 0.002
"""Interval at which a running script's CPU time is read, which is a system call."""

Call: TypeAlias = Callable[[list[bytes], int], Any]
"""Executes a command, and returns its reply for a RESP version as bytes, floats, lists and dicts."""


class Channel:
    """Its methods block, and raise OSError or ProtocolError."""

    def __init__(self, connected: socket, max_message_bytes: int) -> None:
        self._sendall = connected.sendall
        self._recv = connected.recv
        self._parser = Parser(max_message_bytes)

    def send(self, message: Any) -> None:
        self._sendall(dumps(message, 2))  # Later versions share equal objects.

    def receive(self) -> list[bytes]:
        while (message := self._parser.next_command()) is None:
            data = self._recv(65_536)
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
            elif head == b"USED":
                lua_seconds = max(lua_seconds, int(message[0]) / 1e9)
                self.send(time_left(lua_seconds))
            elif failure is not None:
                self.send(failure)
                return self.receive()
            else:
                return [head, *message]
