"""Marks: remember which entries a job has yet to visit, in a byte for each and without their keys."""

from typing import Final

from librt.vecs import extend, vec
from mypy_extensions import u8

from cacheservice.store.slots import Renumbering

NO_MARK: Final = 0
TAKEN: Final = 255
"""The mark that `Marks.take` leaves."""


class Marks:
    """A number from 1 to 255 for some slots of a segment. Takes no memory until one is set."""

    __slots__ = ("_marks",)

    def __init__(self) -> None:
        self._marks = vec[u8]()

    def set(self, slot: int, mark: int) -> None:
        if slot >= len(self._marks):
            self._marks = extend(self._marks, vec[u8]([0] * (slot + 1 - len(self._marks))))
        self._marks[slot] = mark

    def remove(self, slot: int) -> None:
        if slot < len(self._marks):
            self._marks[slot] = NO_MARK

    def has(self, mark: int) -> bool:
        for each in self._marks:  # noqa: SIM110  (compiled, this loop makes no objects)
            if int(each) == mark:
                return True
        return False

    def take(self, slots: list[int], mark: int) -> list[int]:
        """Returns those of the slots that have this mark, and replaces it by TAKEN."""
        marks = self._marks
        taken = [slot for slot in slots if slot < len(marks) and int(marks[slot]) == mark]
        for slot in taken:
            marks[slot] = TAKEN
        return taken

    def not_taken(self, slots: list[int]) -> list[int]:
        marks = self._marks
        return [slot for slot in slots if slot >= len(marks) or marks[slot] != TAKEN]

    def absorb(self, other: Marks, renumbering: Renumbering) -> None:
        """Adds the marks of the slots that `renumbering` keeps, under their new numbers."""
        for slot in range(len(other._marks) - 1, 0, -1):
            if other._marks[slot] and renumbering[slot]:
                self.set(renumbering[slot], other._marks[slot])
