"""Compresses the values of namespaces whose values resemble each other, each with a dictionary of its own.

An entry that leaves the store compressed takes its dictionary along (CompressedEntry), so it can be read
wherever it arrives. Nodes need not agree on dictionaries, but they come to: each adopts one that outranks its
own, and then stores what others have compressed as it is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, cast

from cacheservice.compressed import MAX_COMPRESSIBLE_BYTES, MAX_DICTIONARIES, MIN_COMPRESSIBLE_BYTES
from cacheservice.namespace import namespace_of
from cacheservice.node.shard.namespaces import Namespaces
from cacheservice.store import (
    MIN_SAVING,
    CompressedEntry,
    Dictionary,
    Packed,
    PartitionedStore,
    Samples,
    Store,
    growth,
    is_collection,
    is_compressed,
    number_in,
    train,
    value_size,
)

SAMPLE_BYTES: Final = 1024 * 1024
"""Number of bytes of values from which a dictionary is learned."""
MOST_SAMPLED: Final = 4
"""Maximum size of the samples of all namespaces, relative to that. Then the one with the most is learned
from."""
MAX_NAMESPACES: Final = 32
"""Maximum number of namespaces without settings of their own that have a dictionary of their own."""
OTHERS: Final = "*"
"""Stands for all other namespaces, which share one."""
WORSE: Final = 1.2
"""Factor by which values must have become larger than they were to be learned from sooner."""
RARER: Final = 8
"""Factor by which the samples of a namespace become rarer each time that it has been learned from."""
MOST_RARE: Final = 512
LEAST_PAUSE: Final = 1_200
"""Number of calls of `maintain`, a minute's, after which earlier dictionaries are searched for again."""
ENTRIES_PER_PAUSE: Final = 100
"""The pause is one call longer for so many entries, so that large stores spend no more time on searching."""
PRESSED_AT_A_TIME: Final = 64 * 1024
"""Size in bytes of the entries that are compressed in one step of the search, of about a millisecond."""
LEAST_EFFORT: Final = 400
"""Number of bytes that each entry counts for there beside its own."""
_BEFORE_ALL: Final = -1
"""A time at which no entry is dead. Those that are still need their dictionary until they are removed."""

TrainingJob = Callable[[], bytes | None]
"""Learns a dictionary, which takes some 50 ms, and returns its data; None if it would save too little."""
TrainingRunner = Callable[[TrainingJob, Callable[[bytes | None], None]], None]
"""Calls the first function, in another thread if it may, and the second one with its result."""


def train_inline(job: TrainingJob, then: Callable[[bytes | None], None]) -> None:
    then(job())


def size_of(held: bytes) -> int:
    """Returns the size of an entry of the store as it was written."""
    return len(held) + growth(held) if is_compressed(held) else len(held)


def prefix_of(dictionary: Dictionary) -> str:
    """Returns what the keys of all values begin with that the dictionary may have excerpts of."""
    return "" if dictionary.namespace in ("", OTHERS) else f"{dictionary.namespace}:"


def _may_be_pressed(held: bytes) -> bool:
    return MIN_COMPRESSIBLE_BYTES <= value_size(held) <= MAX_COMPRESSIBLE_BYTES and not (
        is_collection(held) or is_compressed(held)
    )


class Similar:
    """The values of a namespace: their dictionary if it is worth one, and samples for the next."""

    __slots__ = (
        "after",
        "before",
        "dictionary",
        "is_training",
        "name",
        "one_in",
        "rank",
        "samples",
        "skip",
        "usual",
    )

    def __init__(self, name: str) -> None:
        self.name = name
        self.dictionary: Dictionary | None = None
        self.rank = 0, 0
        """That of its latest dictionary, even if that was given up."""
        self.samples = Samples()
        self.skip = 0
        """Number of bytes to be written before the next sample."""
        self.one_in = 1
        """Number of written bytes that each byte of the samples stands for."""
        self.is_training = False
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
        run_training: TrainingRunner = train_inline,
        sample_bytes: int = SAMPLE_BYTES,
        rarer: int = RARER,
    ) -> None:
        """`sample_bytes` is the size of the samples from which a dictionary is learned. Each time, samples
        become `rarer` by that factor."""
        self.is_on = namespaces.any_compressed
        """Whether any namespace is compressed. If not, nothing else here needs to be called."""
        self.max_bytes_saved = MAX_COMPRESSIBLE_BYTES if self.is_on else 0
        """No entry grows by more bytes when it is expanded."""
        self._store = store
        self._namespaces = namespaces
        self._run_training = run_training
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
        self._search: Iterator[bool] = iter(())
        self._wants_search = False
        """Whether another search is to follow this one."""
        self._paused = 0
        """Number of calls of `maintain` since the last search."""

    @property
    def dictionaries(self) -> int:
        """Number of dictionaries, including earlier ones that entries still need."""
        return len(self._dictionaries)

    @property
    def is_training_first(self) -> bool:
        """Whether a namespace is about to get a dictionary. What is written before takes more memory."""
        return any(
            similar is not None and similar.is_training and similar.dictionary is None
            for similar in self._similar.values()
        )

    def in_use(self) -> list[Dictionary]:
        """Returns the dictionaries with which new entries are compressed."""
        return [some.dictionary for some in self._similar.values() if some and some.dictionary]

    def dictionary_for(self, namespace: str) -> Dictionary | None:
        """Returns the one of these that is the namespace's own."""
        similar = self._similar.get(namespace)
        return None if similar is None else similar.dictionary

    def adopt(self, dictionary: Dictionary) -> None:
        """Uses a dictionary of another node or process from now on, if it outranks its namespace's."""
        similar = self._similar_in(dictionary.namespace)
        if similar is None or similar.name != dictionary.namespace or dictionary.rank <= similar.rank:
            return
        if self._use(similar, dictionary.data, dictionary.generation) and not similar.is_training:
            self._sample_later(similar, max(similar.one_in, self._rarer))

    def compress(self, key: str, packed: Packed, sent: CompressedEntry | None = None) -> bytes:
        """Returns what the store is to hold: the entry with its value compressed, if that is worth it.

        `sent` is the same entry as another node has compressed it.
        """
        similar = self._similar_in(namespace_of(key)) if _may_be_pressed(packed) else None
        if similar is None:
            return packed
        if sent is not None and (similar.dictionary is None or similar.dictionary.id != sent.dictionary.id):
            self.adopt(sent.dictionary)
        size = value_size(packed)
        similar.skip -= size
        if similar.skip < 0 and not similar.is_training and self._sampled < self._most_sampled:
            self._sample(similar, packed[len(packed) - size :])
        own = similar.dictionary
        if own is None:
            return packed
        held = sent.numbered(own.number) if sent and sent.dictionary.id == own.id else own.compress(packed)
        similar.before += size
        similar.after += size - len(packed) + len(held)
        if similar.before >= self._sample_bytes:
            self._compare(similar)
        return held

    def decompress(self, held: bytes) -> Packed:
        """Returns an entry of the store as it was written."""
        if not is_compressed(held):
            return Packed(held)
        return self._dictionaries[number_in(held)].decompress(held)

    def decompress_all(self, found: list[bytes | None]) -> list[Packed | None]:
        """Calls `decompress` for each entry."""
        if not self.is_on:
            return cast("list[Packed | None]", found)
        return [None if held is None else self.decompress(held) for held in found]

    def dictionaries_of(self, found: Sequence[bytes | None]) -> dict[int, Dictionary]:
        """Returns the dictionary of each compressed one of these entries, by its position."""
        return {
            row: self._dictionaries[number_in(held)]
            for row, held in enumerate(found)
            if held is not None and is_compressed(held)
        }

    def attach_dictionary(self, held: bytes) -> Packed | CompressedEntry:
        """Returns the entry, to be expanded only if somebody reads it."""
        if not is_compressed(held):
            return Packed(held)
        return CompressedEntry(held, self._dictionaries[number_in(held)])

    def attach_dictionaries(self, found: list[bytes]) -> list[Packed | CompressedEntry]:
        """Same as `attach_dictionary` for each entry."""
        if not self.is_on:
            return cast("list[Packed | CompressedEntry]", found)
        return [self.attach_dictionary(held) for held in found]

    def sizes(self, found: Sequence[bytes | None]) -> list[int]:
        """Returns the sizes of entries of the store as they were written; 0 where there is none."""
        return [0 if held is None else size_of(held) for held in found]

    def maintain(self) -> bool:
        """Does one step of the search through all entries; returns False if there is none.

        It compresses entries that have missed their dictionary, and drops dictionaries that no entry needs.
        One follows each new dictionary, and others follow from time to time while there are earlier ones.
        """
        if next(self._search, False):
            return True
        self._paused += 1
        is_time = self._paused >= LEAST_PAUSE + len(self._store) // ENTRIES_PER_PAUSE
        if not (self._wants_search or (is_time and self._earlier())):
            return False
        self._search, self._wants_search, self._paused = self._revise(self._wants_search), False, 0
        return True

    def _similar_in(self, name: str) -> Similar | None:
        similar = self._similar.get(name)
        if similar is not None or name in self._similar or not self._namespaces.default.is_compressed:
            return similar
        name = name if len(self._similar) < self._room else OTHERS
        return self._similar.setdefault(name, Similar(name))

    def _sample(self, similar: Similar, value: bytes) -> None:
        similar.skip = (min(similar.one_in, self._rarer) - 1) * len(value)
        similar.samples.add(value)
        self._sampled += len(value)
        if similar.samples.size >= self._sample_bytes:
            self._learn_from(similar)
        elif self._sampled >= self._most_sampled:
            sampled = [some for some in self._similar.values() if some is not None and not some.is_training]
            self._learn_from(max(sampled, key=lambda some: some.samples.size))

    def _learn_from(self, similar: Similar) -> None:
        similar.is_training = True
        present = similar.dictionary
        job = partial(train, similar.samples.values(), None if present is None else present.data)
        self._run_training(job, partial(self._has_learned, similar, similar.rank))

    def _has_learned(self, similar: Similar, rank: tuple[int, int], data: bytes | None) -> None:
        """`rank` is that of the time when the learning began."""
        one_in = min(similar.one_in * self._rarer, MOST_RARE)
        similar.is_training = False
        is_refused = data is not None and rank == similar.rank and not self._use(similar, data, rank[0] + 1)
        if is_refused and self._earlier():
            # The search will make room for the next attempt.
            one_in = max(similar.one_in, self._rarer)
        self._sample_later(similar, one_in)

    def _use(self, similar: Similar, data: bytes, generation: int) -> bool:
        """Gives the namespace a new dictionary; returns False if there are too many.

        The last numbers are for namespaces that have none.
        """
        if len(self._dictionaries) >= MAX_DICTIONARIES or (similar.dictionary and self._are_numbers_short()):
            self._wants_search |= bool(self._earlier())
            return False
        self._wants_search = True
        number = next(each for each in range(MAX_DICTIONARIES) if each not in self._dictionaries)
        dictionary = self._dictionaries[number] = Dictionary(data, number, similar.name, generation)
        similar.dictionary, similar.rank = dictionary, dictionary.rank
        similar.before = similar.after = 0
        similar.usual = 0.0
        return True

    def _compare(self, similar: Similar) -> None:
        """Compares what the dictionary saves now with what it saved before."""
        share = similar.after / similar.before
        similar.before = similar.after = 0
        if share > 1 - MIN_SAVING:
            similar.dictionary = None
            self._wants_search = True
        if similar.usual and share <= similar.usual * WORSE:
            return
        if similar.usual and not similar.is_training:
            # The values are no longer those that were sampled.
            self._sample_later(similar, max(similar.one_in // self._rarer, self._rarer))
        similar.usual = share

    def _sample_later(self, similar: Similar, one_in: int) -> None:
        """Forgets the samples. The next are taken from the end of the bytes that they stand for, so that they
        are recent, and take no memory for most of the time."""
        self._sampled -= similar.samples.size
        similar.samples, similar.one_in = Samples(), one_in
        similar.skip = (one_in - self._rarer) * self._sample_bytes

    def _earlier(self) -> set[int]:
        """Returns the numbers of the dictionaries with which no new entries are compressed."""
        return self._dictionaries.keys() - {each.number for each in self.in_use()}

    def _are_numbers_short(self) -> bool:
        """Whether earlier dictionaries have more numbers than are free."""
        return len(self._earlier()) > MAX_DICTIONARIES - len(self._dictionaries)

    def _revise(self, has_news: bool) -> Iterator[bool]:
        """The search of `maintain`. It may miss new entries, which never need an earlier dictionary.

        Unless it `has_news`, entries that are not compressed have been tried with the same dictionaries.
        """
        unused, needs_numbers = self._earlier(), self._are_numbers_short()
        for part in self._store.parts.values():
            for keys in part.ranked_keys():
                effort = 0
                for key in keys:
                    held = part.peek(key, _BEFORE_ALL)
                    if held is None or not (has_news or is_compressed(held)):
                        continue
                    if self._is_to_be_pressed(key, held, needs_numbers):
                        part.rewrite(key, partial(self._pressed_anew, key))
                        effort += LEAST_EFFORT + size_of(held)
                    elif is_compressed(held):
                        unused.discard(number_in(held))
                    if effort >= PRESSED_AT_A_TIME:
                        effort = 0
                        yield True
                yield True
        for number in unused:
            del self._dictionaries[number]

    def _is_to_be_pressed(self, key: str, held: bytes, needs_numbers: bool) -> bool:
        """Whether the entry should have the dictionary of its namespace, and has not: it was written before
        there was one, or with one that was learned at the same time on another node.

        One of an earlier generation fits the entry better, so that is taken from it only for its number.
        """
        if not is_compressed(held):
            return _may_be_pressed(held) and self._dictionary_of(key) is not None
        its, own = self._dictionaries[number_in(held)], self._dictionary_of(key)
        return its is not own and (needs_numbers or (own is not None and its.generation == own.generation))

    def _pressed_anew(self, key: str, held: bytes) -> bytes:
        packed, own = self.decompress(held), self._dictionary_of(key)
        return packed if own is None else own.compress(packed)

    def _dictionary_of(self, key: str) -> Dictionary | None:
        similar = self._similar_in(namespace_of(key))
        return None if similar is None else similar.dictionary
