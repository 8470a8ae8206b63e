"""Dictionary compression of stored values, with one automatically trained dictionary per namespace.

An entry that leaves the store compressed carries its dictionary (CompressedEntry), so any node can read it.
Nodes need not agree on dictionaries, but they converge: each adopts one that outranks its own, and can then
store replicated values without recompressing them.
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
"""Total size of the sample values on which a dictionary is trained."""
MOST_SAMPLED: Final = 4
"""Limit for the samples of all namespaces, in multiples of SAMPLE_BYTES. When it is reached, the namespace
with the most samples is trained."""
MAX_NAMESPACES: Final = 32
"""Maximum number of namespaces without settings of their own that have a dictionary of their own."""
OTHERS: Final = "*"
"""Name under which the namespaces beyond MAX_NAMESPACES share one dictionary."""
WORSE: Final = 1.2
"""Factor by which the compression ratio must worsen to bring the next training forward."""
RARER: Final = 8
"""Factor by which a namespace's sampling rate drops after each training."""
MOST_RARE: Final = 512
LEAST_PAUSE: Final = 1_200
"""Minimum number of `maintain` calls (a minute's worth) between sweeps for unused dictionaries."""
ENTRIES_PER_PAUSE: Final = 100
"""The pause between sweeps grows by one call per this many entries, which bounds their share of time."""
PRESSED_AT_A_TIME: Final = 64 * 1024
"""Bytes of entries that one step of a sweep recompresses, in about a millisecond."""
LEAST_EFFORT: Final = 400
"""Fixed cost of recompressing an entry, expressed in bytes of RECOMPRESS_BYTES_PER_STEP."""
_BEFORE_ALL: Final = -1
"""A time at which no entry has expired. Expired entries need their dictionary until they are removed."""

TrainingJob = Callable[[], bytes | None]
"""Trains a dictionary in about 50 ms, and returns its data; None if it would save too little."""
TrainingRunner = Callable[[TrainingJob, Callable[[bytes | None], None]], None]
"""Runs a training job, possibly in another thread, and passes its result to the callback."""


def train_inline(job: TrainingJob, then: Callable[[bytes | None], None]) -> None:
    then(job())


def size_of(held: bytes) -> int:
    """Returns the uncompressed size of a stored entry in bytes."""
    return len(held) + growth(held) if is_compressed(held) else len(held)


def prefix_of(dictionary: Dictionary) -> str:
    """Returns the key prefix of all values whose content may appear in the dictionary."""
    return "" if dictionary.namespace in ("", OTHERS) else f"{dictionary.namespace}:"


def _may_be_pressed(held: bytes) -> bool:
    return MIN_COMPRESSIBLE_BYTES <= value_size(held) <= MAX_COMPRESSIBLE_BYTES and not (
        is_collection(held) or is_compressed(held)
    )


class Similar:
    """Training state of one namespace: its current dictionary, if any, and the samples for the next one."""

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
        """Rank of the namespace's latest dictionary, even if that is no longer in use."""
        self.samples = Samples()
        self.skip = 0
        """Number of bytes to be written before the next sample."""
        self.one_in = 1
        """Inverse sampling rate: written bytes per sampled byte."""
        self.is_training = False
        self.before = 0
        """Uncompressed size of the values written in the current measurement window."""
        self.after = 0
        """Stored size of the values written in the current measurement window."""
        self.usual = 0.0
        """Compression ratio of an earlier window, with which later ones are compared; 0 if there is none."""


class Compression:
    """Compresses entries on their way into the store, and decompresses them on their way out.

    The values of each namespace are sampled at a falling rate. Whenever there are enough samples, a
    dictionary is trained, and used if it saves enough. So incompressible values cost only a few samples, and
    values that change over time get a new dictionary.
    """

    def __init__(
        self,
        store: Store | PartitionedStore,
        namespaces: Namespaces,
        run_training: TrainingRunner = train_inline,
        sample_bytes: int = SAMPLE_BYTES,
        rarer: int = RARER,
    ) -> None:
        """A dictionary is trained on `sample_bytes` of values; each training divides the sampling rate by
        `backoff`."""
        self.is_on = namespaces.any_compressed
        """Whether any namespace is compressed. If not, nothing else here needs to be called."""
        self.max_bytes_saved = MAX_COMPRESSIBLE_BYTES if self.is_on else 0
        """Upper bound of the bytes by which an entry grows when it is decompressed."""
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
        """Dictionaries by number: the current ones, and retired ones that entries may still need."""
        self._search: Iterator[bool] = iter(())
        self._wants_search = False
        """Whether a new sweep must start once the current one has ended."""
        self._paused = 0
        """Number of `maintain` calls since the last sweep."""

    @property
    def dictionaries(self) -> int:
        """Number of dictionaries, including earlier ones that entries still need."""
        return len(self._dictionaries)

    @property
    def is_training_first(self) -> bool:
        """Whether a namespace without a dictionary is in training. Until it ends, writes take more memory."""
        return any(
            similar is not None and similar.is_training and similar.dictionary is None
            for similar in self._similar.values()
        )

    def in_use(self) -> list[Dictionary]:
        """Returns the dictionaries with which new entries are compressed."""
        return [some.dictionary for some in self._similar.values() if some and some.dictionary]

    def dictionary_for(self, namespace: str) -> Dictionary | None:
        """Returns the namespace's current dictionary, or None."""
        similar = self._similar.get(namespace)
        return None if similar is None else similar.dictionary

    def adopt(self, dictionary: Dictionary) -> None:
        """Switches a namespace to a dictionary from a peer or snapshot, if it outranks the current one."""
        similar = self._similar_in(dictionary.namespace)
        if similar is None or similar.name != dictionary.namespace or dictionary.rank <= similar.rank:
            return
        if self._use(similar, dictionary.data, dictionary.generation) and not similar.is_training:
            self._sample_later(similar, max(similar.one_in, self._rarer))

    def compress(self, key: str, packed: Packed, sent: CompressedEntry | None = None) -> bytes:
        """Returns the entry to store: with its value compressed if that saves enough, else unchanged.

        `sent` is the entry as another node compressed it; it is reused if the dictionaries match.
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
        """Returns a stored entry with its original, uncompressed value."""
        if not is_compressed(held):
            return Packed(held)
        return self._dictionaries[number_in(held)].decompress(held)

    def decompress_all(self, found: list[bytes | None]) -> list[Packed | None]:
        """Decompresses each stored entry; None stays None."""
        if not self.is_on:
            return cast("list[Packed | None]", found)
        return [None if held is None else self.decompress(held) for held in found]

    def dictionaries_of(self, found: Sequence[bytes | None]) -> dict[int, Dictionary]:
        """Returns the dictionary of each compressed entry in `found`, by position."""
        return {
            row: self._dictionaries[number_in(held)]
            for row, held in enumerate(found)
            if held is not None and is_compressed(held)
        }

    def attach_dictionary(self, held: bytes) -> Packed | CompressedEntry:
        """Pairs a compressed entry with its dictionary, for lazy decompression. Returns others unchanged."""
        if not is_compressed(held):
            return Packed(held)
        return CompressedEntry(held, self._dictionaries[number_in(held)])

    def attach_dictionaries(self, found: list[bytes]) -> list[Packed | CompressedEntry]:
        """Pairs each compressed entry with its dictionary, for lazy decompression."""
        if not self.is_on:
            return cast("list[Packed | CompressedEntry]", found)
        return [self.attach_dictionary(held) for held in found]

    def sizes(self, found: Sequence[bytes | None]) -> list[int]:
        """Returns the uncompressed size of each stored entry in bytes; 0 for None."""
        return [0 if held is None else size_of(held) for held in found]

    def maintain(self) -> bool:
        """Runs one step of the background sweep over all entries; returns False if no sweep is due.

        A sweep compresses entries that predate their dictionary, and drops unused dictionaries. One follows
        each new dictionary, and more follow periodically while retired dictionaries remain.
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
        """Installs a newly trained dictionary, unless the namespace's rank has changed from `rank` meanwhile.
        """
        one_in = min(similar.one_in * self._rarer, MOST_RARE)
        similar.is_training = False
        is_refused = data is not None and rank == similar.rank and not self._use(similar, data, rank[0] + 1)
        if is_refused and self._earlier():
            # The sweep will free a dictionary number for the next attempt.
            one_in = max(similar.one_in, self._rarer)
        self._sample_later(similar, one_in)

    def _use(self, similar: Similar, data: bytes, generation: int) -> bool:
        """Gives the namespace a new dictionary; returns False if there are too many.

        The last free dictionary numbers are reserved for namespaces without a dictionary.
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
        """Ends a measurement window: retires the dictionary or retrains sooner if compression has worsened.
        """
        share = similar.after / similar.before
        similar.before = similar.after = 0
        if share > 1 - MIN_SAVING:
            similar.dictionary = None
            self._wants_search = True
        if similar.usual and share <= similar.usual * WORSE:
            return
        if similar.usual and not similar.is_training:
            # The values have drifted away from the training samples.
            self._sample_later(similar, max(similar.one_in // self._rarer, self._rarer))
        similar.usual = share

    def _sample_later(self, similar: Similar, one_in: int) -> None:
        """Discards the samples, and schedules new ones at a rate of one in `one_in` written bytes.

        They are taken at the end of the interval, so they are recent and mostly take no memory.
        """
        self._sampled -= similar.samples.size
        similar.samples, similar.one_in = Samples(), one_in
        similar.skip = (one_in - self._rarer) * self._sample_bytes

    def _earlier(self) -> set[int]:
        """Returns the numbers of the dictionaries with which no new entries are compressed."""
        return self._dictionaries.keys() - {each.number for each in self.in_use()}

    def _are_numbers_short(self) -> bool:
        """Whether retired dictionaries occupy more dictionary numbers than are free."""
        return len(self._earlier()) > MAX_DICTIONARIES - len(self._dictionaries)

    def _revise(self, has_news: bool) -> Iterator[bool]:
        """Recompresses entries where needed, in steps, and then drops the dictionaries that no entry uses.

        Uncompressed entries are skipped unless `has_new_dictionary`. Entries written during the sweep may be
        missed, but never use a retired dictionary.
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
        """Whether the entry should be recompressed with the current dictionary of its namespace.

        True if it is uncompressed, or uses another node's dictionary of the same generation. An older
        dictionary fits its entries better, so it is replaced only if `needs_numbers`.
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
