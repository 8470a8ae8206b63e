"""Divides memory_limit among entries, buffers, connections and the program (docs/operations/memory.md)."""

from __future__ import annotations

from pydantic import ByteSize

from cacheservice.server.config import MIN_BUFFER_BYTES, MiB, Settings
from cacheservice.server.process.memory import SLACK_BYTES

ENTRIES_FACTOR = 1.15
"""Upper bound of the resident memory for entries, as a multiple of max_memory."""
LUA_BYTES = 96 * MiB
"""Memory of the process that runs a worker's Lua scripts; see resp/lua/worker.py."""
KERNEL_FACTOR = 1.1
"""A container's memory use as a multiple of its process's: kernel socket buffers are charged to it, too."""
USUAL_CONNECTIONS = 1_000
CONNECTIONS_PART = 40
"""Memory is set aside for so many connections, or one part in so many of memory_limit if that is more."""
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
