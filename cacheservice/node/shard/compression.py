"""Compresses the values of namespaces whose values resemble each other, each with a dictionary of its own.

Nothing but the store has compressed entries: what leaves it for another node or a file is as it was written.
So nodes need not agree on dictionaries, and an entry is readable as long as its node has it. Only a reader
that asks for it gets values as they are held, each with its dictionary.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, cast

from cacheservice.compressed import MAX_DICTIONARIES, MAX_PRESSED_BYTES
from cacheservice.node.shard.namespaces import Namespaces
from cacheservice.store import (
    LEAST_SAVING,
    Dictionary,
    HeldEntry,
    Packed,
    PartitionedStore,
    Store,
    growth,
    is_collection,
    is_compressed,
    learned,
    number_in,
    value_size,
)

SAMPLE_BYTES: Final = 1024 * 1024
"""Number of bytes of values from which a dictionary is learned."""
MOST_SAMPLED: Final = 4
"""Maximum size of the samples of all namespaces, relative to that. Then the one with the most is learned
from."""
LEAST_PRESSED_BYTES: Final = 64
"""Minimum size of a value that is compressed."""
MAX_NAMESPACES: Final = 32
"""Maximum number of namespaces without settings of their own that have a dictionary of their own."""
OTHERS: Final = "*"
"""Stands for all other namespaces, which share one."""
WORSE: Final = 1.2
"""Factor by which values must have become larger than they were to be learned from sooner."""
RARER: Final = 8
"""Factor by which the samples of a namespace become rarer each time that it has been learned from."""
MOST_RARE: Final = 512

Learning = Callable[[], bytes | None]
"""Learns a dictionary, which takes some 50 ms, and returns its data; None if it would save too little."""
LearnThen = Callable[[Learning, Callable[[bytes | None], None]], None]
"""Calls the first function, in another thread if it may, and the second one with its result."""


def learn_at_once(learning: Learning, then: Callable[[bytes | None], None]) -> None:
    then(learning())


def size_of(held: bytes) -> int:
    """Returns the size of an entry of the store as it was written."""
    return len(held) + growth(held) if is_compressed(held) else len(held)


class Similar:
    """The values of a namespace: their dictionary if it is worth one, and samples for the next."""

    __slots__ = (
        "after",
        "before",
        "dictionary",
        "is_learning",
        "one_in",
        "prefix",
        "sampled",
        "samples",
        "skip",
        "usual",
    )

    def __init__(self, name: str) -> None:
        self.prefix = "" if name in ("", OTHERS) else f"{name}:"
        """What all their keys begin with."""
        self.dictionary: Dictionary | None = None
        self.samples: list[bytes] = []
        self.sampled = 0
        """Size of the samples in bytes."""
        self.skip = 0
        """Number of bytes to be written before the next sample."""
        self.one_in = 1
        """One in so many bytes is sampled."""
        self.is_learning = False
        self.before = 0
        """Size of the values written in this window."""
        self.after = 0
        """What the store holds of them."""
        self.usual = 0.0
        """Ratio of the two in an earlier window, with which later ones are compared; 0 if there was none."""


class Compression:
    """Compresses entries for the store, and expands what it holds.

    All values of a namespace are sampled, ever more rarely. Whenever there are enough samples, a dictionary
    is learned, and used if it saves enough. So values that do not shrink, because they are compressed or
    encrypted already, cost nothing but a few samples, and values that change with time get a new dictionary.
    """

    def __init__(
        self,
        store: Store | PartitionedStore,
        namespaces: Namespaces,
        learn: LearnThen = learn_at_once,
        sample_bytes: int = SAMPLE_BYTES,
        rarer: int = RARER,
    ) -> None:
        """`sample_bytes` is the size of the samples from which a dictionary is learned. Each time, samples
        become `rarer` by that factor."""
        self.is_on = namespaces.any_compressed
        """Whether any namespace is compressed. If not, nothing else here needs to be called."""
        self.most_growth = MAX_PRESSED_BYTES if self.is_on else 0
        """No entry grows by more bytes when it is expanded."""
        self._store = store
        self._namespaces = namespaces
        self._learn = learn
        self._sample_bytes = sample_bytes
        self._rarer = rarer
        self._similar: dict[str, Similar | None] = {
            name: Similar(name) if policy.is_compressed else None
            for name, policy in namespaces.by_name.items()
        }
        """By namespace; None for those that are not compressed."""
        self._room = MAX_NAMESPACES + len(self._similar)
        self._sampled = 0
        self._most_sampled = MOST_SAMPLED * sample_bytes
        self._dictionaries: dict[int, Dictionary] = {}
        """By number: those in use, and earlier ones that entries may need."""
        self._serial = 0
        """That of the latest dictionary."""
        self._search: Iterator[None] = iter(())

    @property
    def dictionaries(self) -> int:
        """Number of dictionaries, including earlier ones that entries still need."""
        return len(self._dictionaries)

    @property
    def is_learning_first(self) -> bool:
        """Whether a namespace is about to get a dictionary. What is written before takes more memory."""
        return any(
            similar is not None and similar.is_learning and similar.dictionary is None
            for similar in self._similar.values()
        )

    def press(self, key: str, packed: Packed) -> bytes:
        """Returns what the store is to hold: the entry with its value compressed, if that is worth it."""
        size = value_size(packed)
        if not LEAST_PRESSED_BYTES <= size <= MAX_PRESSED_BYTES or is_collection(packed):
            return packed
        similar = self._similar_to(key)
        if similar is None:
            return packed
        similar.skip -= size
        if similar.skip < 0 and not similar.is_learning and self._sampled < self._most_sampled:
            self._sample(similar, packed[len(packed) - size :])
        if similar.dictionary is None:
            return packed
        held = similar.dictionary.press(packed)
        similar.before += size
        similar.after += size - len(packed) + len(held)
        if similar.before >= self._sample_bytes:
            self._compare(similar)
        return held

    def expand(self, held: bytes) -> Packed:
        """Returns an entry of the store as it was written."""
        if not is_compressed(held):
            return Packed(held)
        return self._dictionaries[number_in(held)].expand(held)

    def expand_all(self, found: list[bytes | None]) -> list[Packed | None]:
        """Calls `expand` for each entry."""
        if not self.is_on:
            return cast("list[Packed | None]", found)
        return [None if held is None else self.expand(held) for held in found]

    def dictionaries_of(self, found: Sequence[bytes | None]) -> dict[int, Dictionary]:
        """Returns the dictionary of each compressed one of these entries, by its position."""
        return {
            row: self._dictionaries[number_in(held)]
            for row, held in enumerate(found)
            if held is not None and is_compressed(held)
        }

    def expand_later(self, held: bytes) -> Packed | HeldEntry:
        """Returns the entry, to be expanded only if somebody reads it."""
        if not is_compressed(held):
            return Packed(held)
        return HeldEntry(held, self._dictionaries[number_in(held)])

    def expand_all_later(self, found: list[bytes]) -> list[Packed | HeldEntry]:
        """Same as `expand_later` for each entry."""
        if not self.is_on:
            return cast("list[Packed | HeldEntry]", found)
        return [self.expand_later(held) for held in found]

    def sizes(self, found: Sequence[bytes | None]) -> list[int]:
        """Returns the sizes of entries of the store as they were written; 0 where there is none."""
        return [0 if held is None else size_of(held) for held in found]

    def upkeep(self) -> None:
        """Does one step of the search for dictionaries that no entry needs any more.

        It looks at one segment of the store. A search begins when a dictionary is replaced.
        """
        next(self._search, None)

    def _similar_to(self, key: str) -> Similar | None:
        namespace, colon, _ = key.partition(":")
        name = namespace if colon else ""
        similar = self._similar.get(name)
        if similar is not None or name in self._similar or not self._namespaces.default.is_compressed:
            return similar
        name = name if len(self._similar) < self._room else OTHERS
        return self._similar.setdefault(name, Similar(name))

    def _sample(self, similar: Similar, value: bytes) -> None:
        similar.skip = (similar.one_in - 1) * len(value)
        similar.samples.append(value)
        similar.sampled += len(value)
        self._sampled += len(value)
        if similar.sampled >= self._sample_bytes:
            self._learn_from(similar)
        elif self._sampled >= self._most_sampled:
            sampled = [some for some in self._similar.values() if some is not None and not some.is_learning]
            self._learn_from(max(sampled, key=lambda some: some.sampled))

    def _learn_from(self, similar: Similar) -> None:
        similar.is_learning = True
        present = similar.dictionary
        learning = partial(learned, similar.samples, None if present is None else present.data)
        self._learn(learning, partial(self._has_learned, similar))

    def _has_learned(self, similar: Similar, data: bytes | None) -> None:
        self._forget_samples(similar)
        similar.one_in = min(similar.one_in * self._rarer, MOST_RARE)
        similar.is_learning = False
        number = next((each for each in range(MAX_DICTIONARIES) if each not in self._dictionaries), None)
        if data is not None and number is not None:
            self._serial += 1
            similar.dictionary = Dictionary(data, number, self._serial, similar.prefix)
            self._dictionaries[number] = similar.dictionary
            similar.before = similar.after = 0
            similar.usual = 0.0
        if data is not None:
            self._search = self._drop_unused()

    def _compare(self, similar: Similar) -> None:
        """Compares what the dictionary saves now with what it saved before."""
        share = similar.after / similar.before
        similar.before = similar.after = 0
        if share > 1 - LEAST_SAVING:
            similar.dictionary = None
        if similar.usual and share <= similar.usual * WORSE:
            return
        if similar.usual and not similar.is_learning:
            # The values are no longer those that were sampled.
            self._forget_samples(similar)
            similar.one_in = max(similar.one_in // self._rarer, self._rarer)
            similar.skip = 0
        similar.usual = share

    def _forget_samples(self, similar: Similar) -> None:
        self._sampled -= similar.sampled
        similar.samples, similar.sampled = [], 0

    def _drop_unused(self) -> Iterator[None]:
        """Drops earlier dictionaries that no entry in the store needs. New entries never need one of them."""
        present = [similar.dictionary for similar in self._similar.values() if similar is not None]
        unused = self._dictionaries.keys() - {each.number for each in present if each is not None}
        for _, found in self._store.walk():
            unused -= {number_in(held) for _, held in found if is_compressed(held)}
            yield
        for number in unused:
            del self._dictionaries[number]
