"""A client's brakes, for its loads while no node responds. cacheservice/brake.py has the rule."""

from __future__ import annotations

import logging
import os
from collections import OrderedDict
from contextlib import suppress
from math import inf

from cacheservice.brake import Brake
from cacheservice.client.cluster.placement import is_among
from cacheservice.client.loading.load import OVERDUE_SECONDS, SLOW_FAILURE_SECONDS, Flight
from cacheservice.errors import format_key
from cacheservice.keys import namespace_of
from cacheservice.rpc.channel import real_time
from cacheservice.v1.cluster_pb2 import Topology

_log = logging.getLogger(__name__)

MAX_BRAKES = 1_000
"""Maximum number of namespaces with a brake. Beyond it, the least recently used one begins anew."""


class OutageBrakes:
    """The brakes by namespace, which all threads of a client share without a lock."""

    def __init__(self) -> None:
        self._brakes: OrderedDict[str, Brake] = OrderedDict()
        self._process = os.getpid()

    def admit(self, flight: Flight, topology: Topology) -> bool:
        """Gives the load a place, unless the last `topology` exempts it. Returns False if there is none."""
        if is_among(flight.key, topology.unbraked_keys):
            return True
        now = real_time()
        brake = self._of(namespace_of(flight.key), now)
        if not brake.admits(now):
            return False
        flight.brake = brake
        brake.begin(flight.tick, now)
        return True

    def is_futile(self, key: str, since: float) -> bool:
        """Whether a caller that has been held back `since` that `real_time` is to fail."""
        now = real_time()
        return self._of(namespace_of(key), now).is_futile(since, now)

    def _of(self, namespace: str, now: float) -> Brake:
        if self._process != os.getpid():
            self._brakes, self._process = OrderedDict(), os.getpid()
        brakes = self._brakes
        brake = brakes.get(namespace)
        if brake is None:
            brake = brakes.setdefault(namespace, Brake(now, SLOW_FAILURE_SECONDS, OVERDUE_SECONDS))
        with suppress(KeyError):  # Another thread was faster.
            brakes.move_to_end(namespace)
            if len(brakes) > MAX_BRAKES:
                brakes.popitem(last=False)
        return brake


def free_place(flight: Flight) -> None:
    """Tells the load's brake, if it has one, how the load has ended. It is idempotent."""
    brake, flight.brake = flight.brake, None
    if brake is None:
        return
    now = real_time()
    had_limit = brake.limit(now) < inf
    brake.end(flight.tick, now, flight.seconds() - flight.waited, flight.has_returned)
    if not had_limit and brake.limit(now) < inf:
        _log.warning(
            "braking the namespace %s: the cache does not respond, and loads keep failing slowly",
            format_key(namespace_of(flight.key)),
        )
