"""A stand-in for an event loop's `call_soon`."""

from collections import deque
from collections.abc import Callable


class Soon:
    """Calls what it is given when it is told to, as an event loop does in its next round."""

    def __init__(self) -> None:
        self._calls: deque[Callable[[], None]] = deque()

    def __call__(self, call: Callable[[], None]) -> None:
        self._calls.append(call)

    def step(self) -> None:
        """Runs what is due in one turn of an event loop."""
        for _ in range(len(self._calls)):
            self._calls.popleft()()

    def run(self) -> bool:
        has_run = bool(self._calls)
        while self._calls:
            self._calls.popleft()()
        return has_run
