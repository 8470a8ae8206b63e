"""The record of a run: every call of a client, and every fault."""

import json
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

ABSENT = 0
DAMAGED = -1


@dataclass
class Operation:
    """A call or an event. Times are in seconds since the start of the run."""

    workload: str
    action: str
    key: str
    start: float
    end: float
    value: int = ABSENT
    """The number that was written or returned. For a conditional write, 1 if it was stored."""
    elements: list[int] = field(default_factory=list)
    ttl: int = 0
    client: int = 0
    error: str = ""

    @property
    def ok(self) -> bool:
        return not self.error

    @property
    def settled(self) -> float:
        """The time by which a write had taken effect. A failed write may do so at any time, or never."""
        return self.end if self.ok else math.inf

    def __str__(self) -> str:
        call = f"client {self.client}: {self.action} {self.key} {self.elements[:10] or self.value}"
        return f"{self.start:.3f} to {self.end:.3f} {call} {self.error}".rstrip()


class History:
    """Records operations in the order of their start. `errors` are the exceptions of a failed call."""

    def __init__(self, *errors: type[Exception]) -> None:
        self.operations: list[Operation] = []
        self._errors = errors
        self._origin = time.monotonic()

    def now(self) -> float:
        return time.monotonic() - self._origin

    def note(self, workload: str, action: str, key: str, client: int = 0, value: int = ABSENT) -> Operation:
        """Records an event without duration."""
        now = self.now()
        self.operations.append(Operation(workload, action, key, now, now, value, client=client))
        return self.operations[-1]

    @contextmanager
    def record(
        self, workload: str, action: str, key: str, client: int = 0, value: int = ABSENT
    ) -> Iterator[Operation]:
        """Records the block as one operation. The error of a failed call is recorded and suppressed."""
        operation = self.note(workload, action, key, client, value)
        operation.error = "interrupted"
        try:
            yield operation
            operation.error = ""
        except self._errors as error:
            operation.error = f"{type(error).__name__}: {error}"[:200]
        finally:
            operation.end = self.now()


def to_json_lines(operations: list[Operation]) -> str:
    return "".join(json.dumps(vars(operation)) + "\n" for operation in operations)


def read_history(file: Path) -> list[Operation]:
    return [Operation(**json.loads(line)) for line in file.read_text().splitlines()]
