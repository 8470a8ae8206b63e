"""What the ports of a node share: memory for connections, and the news of a stall."""

import asyncio
import sys
import time
from collections.abc import Callable
from math import inf
from typing import Final, Protocol

PORT_PART: Final = 16
"""One part in so many of a `ConnectionPool` is kept for each port, so that no other port locks it out."""


class Port(Protocol):
    """A listening port; see `Acceptor`."""

    def count_admitted(self) -> int: ...

    def count_peers(self) -> int: ...

    def count_open(self) -> int: ...

    def admit_waiting(self) -> None: ...

    def drop_abandoned(self) -> None: ...


class ConnectionPool:
    """The connections of all ports of a node, and for how many they have memory together."""

    def __init__(self) -> None:
        self.ports: list[Port] = []
        self.capacity = sys.maxsize
        self.accepted = 0
        """The number of connections that the ports have ever accepted."""
        self.max_peers = 0
        """So many connections from other nodes count against no port's limit. They still take memory."""
        self.count_outgoing: Callable[[], int] = int
        """Returns the number of connections to other nodes."""
        self.look_for_stall: Callable[[], object] = int
        """Calls `stalled` if the process has paused since the last call."""
        self.stalled_at = -inf
        """The `time.monotonic` at which the last stall was recognized."""
        self._has_stalled = False

    def stalled(self) -> None:
        """Has the ports drop the connections that their clients have closed, before any more is executed.

        Such a client may have given up on its write, and made a later one through another node.
        """
        self._has_stalled, self.stalled_at = True, time.monotonic()
        asyncio.get_running_loop().call_soon(self.before_input)

    def before_input(self) -> None:
        """Call it before a client's input is used: after a stall, that may come before any timer."""
        self.look_for_stall()
        if self._has_stalled:
            self._has_stalled = False
            for port in self.ports:
                port.drop_abandoned()

    def resize(self, capacity: int) -> None:
        """Sets the capacity. Call it regularly: a port does not notice that another has made room."""
        self.capacity = capacity
        for port in self.ports:
            port.admit_waiting()

    def limit_of(self, port: Port) -> int:
        """Returns how many clients the other ports and the peers leave to this one."""
        kept = self.capacity // PORT_PART
        others = sum(max(kept, each.count_admitted()) for each in self.ports if each is not port)
        peers = self.count_outgoing() + sum(each.count_peers() for each in self.ports)
        return max(kept, self.capacity - others - peers)

    def count_clients(self) -> int:
        return sum(port.count_admitted() for port in self.ports)

    def count_open(self) -> int:
        return self.count_outgoing() + sum(port.count_open() for port in self.ports)
