"""Divides memory_limit among entries, buffers, connections and the program (docs/operations/memory.md).

Where `max_memory` is set by hand, 64 MiB are for the program. If it is larger at its start, as an interpreted
node is, that size plus 8 MiB counts instead. Below 512 MiB, also add twice the size of the largest request if
that exceeds an eighth of the buffers.
"""

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress

from pydantic import ByteSize

from cacheservice.resp.scripting import INTERPRETER
from cacheservice.server.config import MIN_BUFFER_BYTES, MiB, Settings
from cacheservice.server.process.control_group import ControlGroup
from cacheservice.server.process.memory import SLACK_BYTES, resident_bytes
from cacheservice.server.process.pod_limiter import PodMemory

ENTRIES_FACTOR = 1.15
"""Upper bound of the resident memory for entries, as a multiple of max_memory."""
LUA_BYTES = 96 * MiB
"""Memory of the process that runs a worker's Lua scripts; see resp/lua/worker.py."""
_IDLE_LUA_BYTES = 6 * MiB
"""The part of it that the process has from its start, and that is therefore measured."""
KERNEL_FACTOR = 1.1
"""A container's memory use as a multiple of its process's: kernel socket buffers are charged to it, too."""
USUAL_CONNECTIONS = 1_000
CONNECTIONS_PART = 40
"""Memory is set aside for so many connections, or one part in so many of memory_limit if that is more."""
COPIES_PART = 4
"""Copies of large replies take up to 1/COPIES_PART of the buffers, plus one message."""
KERNEL_BYTES = 8 * MiB
"""With the room for those copies, the margin that is never lent. The kernel and other processes may use it
without costing entries, as a snapshot or `cacheservice status` in the pod does."""
VOLUME_SECONDS = 10.0
"""Interval at which a node that lends measures its volume, which others may fill."""
_DEFAULT_BUFFERS = 1 / 8


def process_bytes(settings: Settings) -> int:
    """Returns an upper bound of the memory that the node needs, summed over its workers."""
    worker = settings.model_copy(update={"max_memory": ByteSize(settings.max_memory // settings.workers)})
    each = worker.max_memory * ENTRIES_FACTOR + worker.buffer_bytes + _fixed_bytes(settings)
    return round(each * settings.workers)


def max_memory_for_limit(settings: Settings, limit: int) -> int:
    """The highest max_memory for a container with this limit, in whole MiB; 0 or less if there is none."""
    rest = limit / KERNEL_FACTOR / settings.workers - _fixed_bytes(settings)
    if settings.max_buffer_memory is not None:
        each = (rest - settings.max_buffer_memory) / ENTRIES_FACTOR
    else:
        each = min((rest - MIN_BUFFER_BYTES) / ENTRIES_FACTOR, rest / (ENTRIES_FACTOR + _DEFAULT_BUFFERS))
    return int(each * settings.workers // MiB * MiB)


def connection_reserve(worker: Settings) -> int:
    """Returns the bytes that connections have without borrowing: all that the others leave of the limit."""
    if worker.memory_limit is None:
        return worker.all_connections_bytes
    usual = _usual_connections_bytes(worker)
    left = int(worker.memory_limit / KERNEL_FACTOR) - process_bytes(worker) + usual
    # A max_memory that leaves nothing must not lock the clients out. This is less than the kernel's margin.
    least = min(usual, worker.memory_limit // 16)
    return max(least, left)


def pod_memory(
    worker: Settings, group: ControlGroup | None, workers: int, volume: SnapshotRoom | None = None
) -> PodMemory:
    """Returns what one of a pod's `workers` may lend to its entries. It must have a memory_limit.

    Reserves stay for what can grow faster than evictions return memory. What else the pod holds is measured
    in the control `group`. If that does not tell, the kernel and copies are assumed to use KERNEL_FACTOR.
    """
    limit = int(worker.memory_limit or 0)
    reserve = worker.buffer_bytes + (LUA_BYTES - _IDLE_LUA_BYTES if worker.redis_scripts else 0)
    if worker.transport == "grpcio":
        reserve += worker.all_connections_bytes
    copies = worker.buffer_bytes // COPIES_PART + min(worker.max_message_bytes, worker.buffer_bytes // 2)
    assumed = limit - int(limit / KERNEL_FACTOR)

    def used_bytes() -> int | None:
        # A group with a higher limit may also hold programs that memory_limit does not cover.
        return group.used_bytes() if group is not None and group.limit // workers <= limit else None

    def process_limit() -> int:
        if (used := used_bytes()) is None:
            return limit - reserve - max(0, assumed - copies)
        scripts = 0 if (lua := INTERPRETER.pid) is None else max(0, resident_bytes(lua) - _IDLE_LUA_BYTES)
        return limit - reserve - max(0, used // workers - resident_bytes() - scripts)

    target = limit - reserve - max(copies + KERNEL_BYTES, assumed if used_bytes() is None else 0)
    return PodMemory(process_limit, target, copies, lambda: volume.bytes if volume else sys.maxsize)


class SnapshotRoom:
    """The bytes of entries of which a worker's volume holds two snapshots, beside what others keep on it.

    A journal grows up to max_memory beside them. The chart's check of persistence.size has the same sum.
    """

    def __init__(self, worker: Settings, usable_bytes: Callable[[], int], *, has_journal: bool) -> None:
        self.bytes = self._latest = 0
        self._usable_bytes = usable_bytes
        self._journal_bytes = worker.max_memory if has_journal else 0
        self._share = worker.snapshot_share
        self.measure()

    def measure(self) -> None:
        """Takes the larger of the last two results, because a deleted file is not free at once. Blocks."""
        with suppress(OSError):
            latest = int((self._usable_bytes() - self._journal_bytes) * self._share / 2)
            self.bytes, self._latest = max(latest, self._latest), latest

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(VOLUME_SECONDS)
            await asyncio.to_thread(self.measure)


def _usual_connections_bytes(settings: Settings) -> int:
    """Returns what each worker sets aside for connections. Those of grpcio cannot be counted or refused."""
    if settings.memory_limit is None or settings.transport == "grpcio":
        return settings.all_connections_bytes
    part = settings.memory_limit // settings.workers // CONNECTIONS_PART
    return min(settings.all_connections_bytes, max(part, USUAL_CONNECTIONS * settings.idle_connection_bytes))


def _fixed_bytes(settings: Settings) -> int:
    """Returns the memory of each worker that does not depend on max_memory."""
    scripts = LUA_BYTES if settings.redis_scripts else 0
    return SLACK_BYTES + _usual_connections_bytes(settings) + settings.region_bytes + scripts
