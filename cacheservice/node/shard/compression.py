"""Dictionary compression of stored values, with one automatically trained dictionary per namespace.

An entry that leaves the store compressed carries its dictionary (CompressedEntry), so any node can read it.
Nodes need not agree on dictionaries, but they converge: each adopts one that outranks its own, and can then
store replicated values without recompressing them.

A dictionary outlives the values from which it was trained. To be rid of one, turn compression off until all
nodes have restarted and replaced their snapshots.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, cast

from cacheservice.keys import namespace_of
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.shard.stats.busiest_names import BusiestNames
from cacheservice.store import (
    MIN_SAVING,
    CompressedEntry,
    Dictionary,
    Packed,
    PartitionedStore,
    Samples,
    Store,
    bytes_saved,
    is_collection,
    is_compressed,
    number_in,
    train,
    value_size,
)
from cacheservice.store.compressed import MAX_COMPRESSIBLE_BYTES, MAX_DICTIONARIES, MIN_COMPRESSIBLE_BYTES

SAMPLE_BYTES: Final = 1024 * 1024
"""Total size of the sample values on which a dictionary is trained."""
TOTAL_SAMPLES_FACTOR: Final = 4
"""Limit for the samples of all namespaces, in multiples of SAMPLE_BYTES. When it is reached, the namespace
with the most samples is trained."""
MAX_NAMESPACES: Final = 32
"""Maximum number of namespaces without settings of their own that have a dictionary of their own: those
that are written most."""
OTHERS: Final = "*"
"""Name under which the namespaces beyond MAX_NAMESPACES share one dictionary."""
DRIFT_FACTOR: Final = 1.2
"""Factor by which the compression ratio must worsen to bring the next training forward."""
SAMPLING_BACKOFF: Final = 8
"""Factor by which a namespace's sampling rate drops after each training."""
MAX_SAMPLING_INTERVAL: Final = 512
MIN_SWEEP_PAUSE: Final = 1_200
"""Minimum number of `maintain` calls (a minute's worth) between sweeps for unused dictionaries."""
ENTRIES_PER_PAUSE: Final = 100
"""The pause between sweeps grows by one call per this many entries, which bounds their share of time."""
RECOMPRESS_BYTES_PER_STEP: Final = 8 * 1024
"""Bytes of entries that one step of a sweep recompresses, in about 0.1 ms."""
RECOMPRESS_OVERHEAD_BYTES: Final = 400
"""Fixed cost of recompressing an entry, expressed in bytes of RECOMPRESS_BYTES_PER_STEP."""
LOOKUP_BYTES: Final = 32
"""Cost of looking at an entry, also expressed in bytes of RECOMPRESS_BYTES_PER_STEP."""
_BEFORE_ALL: Final = -1
"""A time at which no entry has expired. Expired entries need their dictionary until they are removed."""

TrainingJob = Callable[[], bytes | None]
"""Trains a dictionary in about 50 ms, and returns its data; None if it would save too little."""
TrainingRunner = Callable[[TrainingJob, Callable[[bytes | None], None]], None]
"""Runs a training job, possibly in another thread, and passes its result to the callback."""


def train_inline(job: TrainingJob, on_done: Callable[[bytes | None], None]) -> None:
    on_done(job())


def size_of(stored: bytes) -> int:
    """Returns the uncompressed size of a stored entry in bytes."""
    return len(stored) + bytes_saved(stored) if is_compressed(stored) else len(stored)


def _is_compressible(stored: bytes) -> bool:
    return MIN_COMPRESSIBLE_BYTES <= value_size(stored) <= MAX_COMPRESSIBLE_BYTES and not (
        is_collection(stored) or is_compressed(stored)
    )


class DictionaryTrainer:
    """Training state of one namespace: its current dictionary, if any, and the samples for the next one."""

    __slots__ = (
        "baseline_ratio",
        "dictionary",
        "is_training",
        "name",
        "one_in",
        "rank",
        "samples",
        "skip",
        "stored_bytes",
        "written_bytes",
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
        self.written_bytes = 0
        """Uncompressed size of the values written in the current measurement window."""
        self.stored_bytes = 0
        """Stored size of the values written in the current measurement window."""
        self.baseline_ratio = 0.0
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
        backoff: int = SAMPLING_BACKOFF,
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
        self._backoff = backoff
        self._trainers: dict[str, DictionaryTrainer | None] = {
            name: DictionaryTrainer(name) if policy.is_compressed else None
            for name, policy in namespaces.by_name.items()
        }
        """Trainers by namespace; None for a namespace that is not compressed."""
        self._busiest = BusiestNames(MAX_NAMESPACES, self._drop_trainer)
        self._sampled = 0
        self._max_sampled_bytes = TOTAL_SAMPLES_FACTOR * sample_bytes
        self._dictionaries: dict[int, Dictionary] = {}
        """Dictionaries by number: the current ones, and retired ones that entries may still need."""
        self._sweep: Iterator[bool] = iter(())
        self._needs_sweep = False
        """Whether a new sweep must start once the current one has ended."""
        self._paused = 0
        """Number of `maintain` calls since the last search for unused dictionaries."""

    @property
    def dictionaries(self) -> int:
        """Number of dictionaries, including earlier ones that entries still need."""
        return len(self._dictionaries)

    @property
    def is_training_first(self) -> bool:
        """Whether a namespace without a dictionary is in training. Until it ends, writes take more memory."""
        return any(
            trainer is not None and trainer.is_training and trainer.dictionary is None
            for trainer in self._trainers.values()
        )

    def in_use(self) -> list[Dictionary]:
        """Returns the dictionaries with which new entries are compressed."""
        return [each.dictionary for each in self._trainers.values() if each and each.dictionary]

    def dictionary_for(self, namespace: str) -> Dictionary | None:
        """Returns the namespace's current dictionary, or None."""
        trainer = self._trainers.get(namespace)
        return None if trainer is None else trainer.dictionary

    def adopt(self, dictionary: Dictionary) -> None:
        """Switches a namespace to a dictionary from a peer or snapshot, if it outranks the current one."""
        trainer = self._trainer_for(dictionary.namespace)
        if trainer is None or trainer.name != dictionary.namespace or dictionary.rank <= trainer.rank:
            return
        if self._install(trainer, dictionary.data, dictionary.generation) and not trainer.is_training:
            self._sample_later(trainer, max(trainer.one_in, self._backoff))

    def compress(self, key: str, packed: Packed, sent: CompressedEntry | None = None) -> bytes:
        """Returns the entry to store: with its value compressed if that saves enough, else unchanged.

        `sent` is the entry as another node compressed it; it is reused if the dictionaries match.
        """
        trainer = self._trainer_for(namespace_of(key)) if _is_compressible(packed) else None
        if trainer is None:
            return packed
        if sent is not None and (trainer.dictionary is None or trainer.dictionary.id != sent.dictionary.id):
            self.adopt(sent.dictionary)
        size = value_size(packed)
        trainer.skip -= size
        if trainer.skip < 0 and not trainer.is_training and self._sampled < self._max_sampled_bytes:
            self._sample(trainer, packed[len(packed) - size :])
        current = trainer.dictionary
        if current is None:
            return packed
        stored = (
            sent.numbered(current.number)
            if sent and sent.dictionary.id == current.id
            else current.compress(packed)
        )
        trainer.written_bytes += size
        trainer.stored_bytes += size - len(packed) + len(stored)
        if trainer.written_bytes >= self._sample_bytes:
            self._check_ratio(trainer)
        return stored

    def decompress(self, stored: bytes) -> Packed:
        """Returns a stored entry with its original, uncompressed value."""
        if not is_compressed(stored):
            return Packed(stored)
        return self._dictionaries[number_in(stored)].decompress(stored)

    def decompress_all(self, found: list[bytes | None]) -> list[Packed | None]:
        """Decompresses each stored entry; None stays None."""
        if not self.is_on:
            return cast("list[Packed | None]", found)
        return [None if stored is None else self.decompress(stored) for stored in found]

    def attach_dictionary(self, stored: bytes) -> Packed | CompressedEntry:
        """Pairs a compressed entry with its dictionary, for lazy decompression. Returns others unchanged."""
        if not is_compressed(stored):
            return Packed(stored)
        return CompressedEntry(stored, self._dictionaries[number_in(stored)])

    def attach_dictionaries(self, found: list[bytes]) -> list[Packed | CompressedEntry]:
        """Pairs each compressed entry with its dictionary, for lazy decompression."""
        if not self.is_on:
            return cast("list[Packed | CompressedEntry]", found)
        return [self.attach_dictionary(stored) for stored in found]

    def sizes(self, found: Sequence[bytes | None]) -> list[int]:
        """Returns the uncompressed size of each stored entry in bytes; 0 for None."""
        return [0 if stored is None else size_of(stored) for stored in found]

    def maintain(self) -> bool:
        """Runs one step of the background sweep over all entries; returns False if no sweep is due.

        A sweep compresses entries that predate their dictionary, and drops unused dictionaries. One follows
        each new dictionary, and more follow periodically while retired dictionaries remain.
        """
        if next(self._sweep, False):
            return True
        self._paused += 1
        is_time = self._paused >= MIN_SWEEP_PAUSE + len(self._store) // ENTRIES_PER_PAUSE
        if not (self._needs_sweep or (is_time and self._retired())):
            return False
        self._sweep, self._needs_sweep, self._paused = self._sweep_steps(self._needs_sweep), False, 0
        return True

    def _trainer_for(self, name: str) -> DictionaryTrainer | None:
        """Returns the trainer for a value that is being written; None if it is not to be compressed."""
        if name in self._namespaces.by_name or not self._namespaces.default.is_compressed:
            return self._trainers.get(name)
        if name != OTHERS and not self._busiest.use(name):
            name = OTHERS
        return self._trainers.get(name) or self._trainers.setdefault(name, DictionaryTrainer(name))

    def _drop_trainer(self, name: str) -> None:
        """Retires the namespace's dictionary, which its entries keep."""
        trainer = self._trainers.pop(name, None)
        if trainer is not None and not trainer.is_training:
            self._sampled -= trainer.samples.size

    def _sample(self, trainer: DictionaryTrainer, value: bytes) -> None:
        trainer.skip = (min(trainer.one_in, self._backoff) - 1) * len(value)
        trainer.samples.add(value)
        self._sampled += len(value)
        if trainer.samples.size >= self._sample_bytes:
            self._start_training(trainer)
        elif self._sampled >= self._max_sampled_bytes:
            sampled = [each for each in self._trainers.values() if each is not None and not each.is_training]
            self._start_training(max(sampled, key=lambda each: each.samples.size))

    def _start_training(self, trainer: DictionaryTrainer) -> None:
        trainer.is_training = True
        current = trainer.dictionary
        job = partial(train, trainer.samples.values(), None if current is None else current.data)
        self._run_training(job, partial(self._finish_training, trainer, trainer.rank))

    def _finish_training(self, trainer: DictionaryTrainer, rank: tuple[int, int], data: bytes | None) -> None:
        """Installs a newly trained dictionary, unless the namespace's rank has changed from `rank`
        meanwhile."""
        one_in = min(trainer.one_in * self._backoff, MAX_SAMPLING_INTERVAL)
        trainer.is_training = False
        is_refused = (
            data is not None and rank == trainer.rank and not self._install(trainer, data, rank[0] + 1)
        )
        if is_refused and self._retired():
            # The sweep will free a dictionary number for the next attempt.
            one_in = max(trainer.one_in, self._backoff)
        self._sample_later(trainer, one_in)

    def _install(self, trainer: DictionaryTrainer, data: bytes, generation: int) -> bool:
        """Gives the namespace a new dictionary; returns False if there are too many.

        The last free dictionary numbers are reserved for namespaces without a dictionary.
        """
        if len(self._dictionaries) >= MAX_DICTIONARIES or (trainer.dictionary and self._are_numbers_short()):
            self._needs_sweep |= bool(self._retired())
            return False
        self._needs_sweep = True
        number = next(each for each in range(MAX_DICTIONARIES) if each not in self._dictionaries)
        dictionary = self._dictionaries[number] = Dictionary(data, number, trainer.name, generation)
        trainer.dictionary, trainer.rank = dictionary, dictionary.rank
        trainer.written_bytes = trainer.stored_bytes = 0
        trainer.baseline_ratio = 0.0
        return True

    def _check_ratio(self, trainer: DictionaryTrainer) -> None:
        """Ends a measurement window: retires the dictionary or retrains sooner if compression has
        worsened."""
        ratio = trainer.stored_bytes / trainer.written_bytes
        trainer.written_bytes = trainer.stored_bytes = 0
        if ratio > 1 - MIN_SAVING:
            trainer.dictionary = None
            self._needs_sweep = True
        if trainer.baseline_ratio and ratio <= trainer.baseline_ratio * DRIFT_FACTOR:
            return
        if trainer.baseline_ratio and not trainer.is_training:
            # The values have drifted away from the training samples.
            self._sample_later(trainer, max(trainer.one_in // self._backoff, self._backoff))
        trainer.baseline_ratio = ratio

    def _sample_later(self, trainer: DictionaryTrainer, one_in: int) -> None:
        """Discards the samples, and schedules new ones at a rate of one in `one_in` written bytes.

        They are taken at the end of the interval, so they are recent and mostly take no memory.
        """
        self._sampled -= trainer.samples.size
        trainer.samples, trainer.one_in = Samples(), one_in
        trainer.skip = (one_in - self._backoff) * self._sample_bytes

    def _retired(self) -> set[int]:
        """Returns the numbers of the dictionaries with which no new entries are compressed."""
        return self._dictionaries.keys() - {each.number for each in self.in_use()}

    def _are_numbers_short(self) -> bool:
        """Whether retired dictionaries occupy more dictionary numbers than are free."""
        return len(self._retired()) > MAX_DICTIONARIES - len(self._dictionaries)

    def _sweep_steps(self, has_new_dictionary: bool) -> Iterator[bool]:
        """Recompresses entries where needed, in steps, and then drops the dictionaries that no entry uses.

        Uncompressed entries are skipped unless `has_new_dictionary`. Entries written during the sweep may be
        missed, but never use a retired dictionary.
        """
        unused, needs_numbers = self._retired(), self._are_numbers_short()
        for part in self._store.parts.values():
            for keys in part.keys_with(""):
                effort = 0
                for key in keys:
                    if effort >= RECOMPRESS_BYTES_PER_STEP:
                        effort = 0
                        yield True
                    effort += LOOKUP_BYTES
                    stored = part.peek(key, _BEFORE_ALL)
                    if stored is None or not (has_new_dictionary or is_compressed(stored)):
                        continue
                    if self._needs_recompression(key, stored, needs_numbers):
                        part.rewrite(key, partial(self._recompress, key))
                        effort += RECOMPRESS_OVERHEAD_BYTES + size_of(stored)
                    elif is_compressed(stored):
                        unused.discard(number_in(stored))
                yield True
        for number in unused:
            del self._dictionaries[number]

    def _needs_recompression(self, key: str, stored: bytes, needs_numbers: bool) -> bool:
        """Whether the entry should be recompressed with the current dictionary of its namespace.

        True if it is uncompressed, or uses another node's dictionary of the same generation. An older
        dictionary fits its entries better, so it is replaced only if `needs_numbers`.
        """
        if not is_compressed(stored):
            return _is_compressible(stored) and self._dictionary_of(key) is not None
        used, current = self._dictionaries[number_in(stored)], self._dictionary_of(key)
        return used is not current and (
            needs_numbers or (current is not None and used.generation == current.generation)
        )

    def _recompress(self, key: str, stored: bytes) -> bytes:
        packed, current = self.decompress(stored), self._dictionary_of(key)
        return packed if current is None else current.compress(packed)

    def _dictionary_of(self, key: str) -> Dictionary | None:
        name = namespace_of(key)
        return self.dictionary_for(name if name in self._trainers else OTHERS)
