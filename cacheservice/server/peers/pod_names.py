"""Finds the names of the pods behind the addresses of a headless Service, for messages to operators."""

import asyncio
import re
import socket
from typing import Final

from cacheservice.server.peers.seeds import Seeds
from cacheservice.util.address import split_address

MAX_LOOKUPS: Final = 2
"""Maximum number of lookups at a time. They cannot be cancelled, and share threads with those of seeds."""
WAIT_SECONDS: Final = 0.2

_ADDRESS: Final = re.compile(r"(?:[\d.]+|\[[\w:.%]+\]):\d+")


class PodNames:
    """Looks up each address of the seeds at most once, and only if a message needs its name."""

    def __init__(self, seeds: Seeds) -> None:
        self._seeds = seeds
        self._lookups: dict[str, asyncio.Future[str]] = {}
        self._running: set[asyncio.Future[str]] = set()

    def name_of(self, address: str) -> str:
        """Returns the pod's name if it is known by now, and otherwise the address."""
        lookup = self._lookups.get(address) or self._start(address)
        return lookup.result() if lookup is not None and lookup.done() else address

    async def named(self, text: str) -> str:
        """Replaces the seeds' addresses in a text by names. Waits up to WAIT_SECONDS for new ones."""
        new = [self._start(each) for each in _ADDRESS.findall(text) if each not in self._lookups]
        if started := [lookup for lookup in new if lookup is not None]:
            await asyncio.wait(started, timeout=WAIT_SECONDS)
        return _ADDRESS.sub(lambda found: self.name_of(found[0]), text)

    def _start(self, address: str) -> asyncio.Future[str] | None:
        service = self._seeds.host_of(address)
        if not service or service == split_address(address)[0] or len(self._running) >= MAX_LOOKUPS:
            return None
        self._lookups = {each: self._lookups[each] for each in self._seeds.addresses if each in self._lookups}
        lookup = asyncio.get_running_loop().run_in_executor(None, _pod_at, address, service)
        self._lookups[address] = lookup
        self._running.add(lookup)
        lookup.add_done_callback(self._running.discard)
        return lookup


def _pod_at(address: str, service: str) -> str:
    """Returns POD if the address has the name POD.SERVICE..., and otherwise the address."""
    try:
        name, aliases, _ = socket.gethostbyaddr(split_address(address)[0])
    except OSError, UnicodeError:
        return address
    # Other Services that select the pod give it further names.
    names = [each.partition(".") for each in (name, *aliases)]
    return next((pod for pod, _, rest in names if f"{rest}.".startswith(f"{service.rstrip('.')}.")), address)
