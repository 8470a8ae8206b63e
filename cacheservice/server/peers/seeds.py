"""Resolves the seeds' names to addresses, repeatedly."""

import asyncio
import logging
import random
import socket
from collections.abc import Callable, Collection, Iterable, Sequence

from cacheservice.util.address import join_address, split_address

_log = logging.getLogger(__name__)

_INTERVAL_SECONDS = 3.0
_LOOKUP_SECONDS = 10.0


class Seeds:
    """Host names that may each resolve to several addresses, like a headless service in Kubernetes.

    `siblings` are addresses of members, which are reported without a lookup.
    """

    def __init__(
        self, names: Sequence[str], siblings: Iterable[str], on_change: Callable[[tuple[str, ...]], None]
    ) -> None:
        self._names = names
        self._siblings = frozenset(siblings)
        self._on_change = on_change
        self._found: dict[str, set[str]] = {}
        """Addresses by name, from the last successful lookup."""
        self._addresses: tuple[str, ...] = ()
        self.problems: dict[str, str] = {}
        """Errors by name, for names whose last lookup failed."""
        self.resolved = asyncio.Event()
        """Set once any name has been resolved. Until then it is unknown whether other nodes exist."""
        if not names:
            self.resolved.set()

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses found so far."""
        return self._addresses

    async def watch(self) -> None:
        """Reports every change of the addresses, forever. A slow lookup does not delay other names."""
        self._notify()
        async with asyncio.TaskGroup() as group:
            for name in dict.fromkeys(self._names):
                group.create_task(self._watch(name))

    def host_of(self, address: str) -> str:
        """Returns the host name of a seed that resolved to the address; a random one if there are several."""
        hosts = sorted(split_address(name)[0] for name, some in self._found.items() if address in some)
        return random.choice(hosts) if hosts else ""

    def missing(self, reached: Collection[str]) -> list[str]:
        """Returns the addresses that are not in `reached`, and the names that were never resolved.

        One IP family of each name is enough, because a node may listen on only one.
        """
        missing = set(self._siblings.difference(reached))
        for name in set(self._names).difference(reached):
            found = self._found.get(name) or {name}
            ipv6 = {address for address in found if address.startswith("[")}
            missing |= min((each.difference(reached) for each in (found - ipv6, ipv6) if each), key=len)
        return sorted(missing)

    async def _watch(self, name: str) -> None:
        """Looks the name up repeatedly. Random pauses keep nodes from querying DNS at the same time."""
        while True:
            await self._resolve(name)
            self._notify()
            if self._found.get(name) == {name}:
                await asyncio.Event().wait()  # It is an address.
            await asyncio.sleep(_INTERVAL_SECONDS * random.uniform(0.7, 1.3))

    def _notify(self) -> None:
        addresses = tuple(sorted(self._siblings.union(*self._found.values())))
        if addresses != self._addresses:
            self._addresses = addresses
            self._on_change(addresses)

    async def _resolve(self, name: str) -> None:
        host, port = split_address(name)
        try:
            async with asyncio.timeout(_LOOKUP_SECONDS):
                loop = asyncio.get_running_loop()
                found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            problem = str(error) or type(error).__name__
            if self.problems.get(name) != problem:
                _log.warning("seed %s cannot be resolved: %s", name, problem)
            self.problems[name] = problem
        else:
            self.problems.pop(name, None)
            self._found[name] = {join_address(str(to[0]), port) for *_, to in found}
            self.resolved.set()
