"""Asks PostgreSQL or MySQL for the isolation level of new connections, on a connection of our own."""

import logging
import os
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, Final

from cacheservice.client.transactions.statements import Level, level_named
from cacheservice.rpc.channel import real_time

_log = logging.getLogger(__name__)

WAIT_SECONDS: Final = 1.0
"""How long after the question loads wait for its answer, if they would otherwise store nothing."""
GIVE_UP_SECONDS: Final = 10.0
RETRY_SECONDS: Final = 300.0
_QUERIES: Final = {
    "postgresql": "SHOW default_transaction_isolation",
    "mysql": "SHOW SESSION VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation')",
}


class ServerDefault:
    """It asks in a thread, since a server or a pooler without a free connection may keep it waiting."""

    def __init__(self, vendor: str) -> None:
        self._vendor = vendor
        self._level: Level | None = None
        self._asked: tuple[int, float, threading.Event] | None = None
        """The process, the `real_time`, and the end of the last attempt."""

    def level(self, connect: Callable[[], Any]) -> Level:
        """Begins to ask if that is due. Without an answer, it assumes a snapshot."""
        if self._level is not None:
            return self._level
        if self._asked is None or self._asked[0] != os.getpid() or self._is_retry_due(*self._asked[1:]):
            self._asked = os.getpid(), real_time(), threading.Event()
            with suppress(RuntimeError):  # No thread can start, as at exit.
                threading.Thread(target=self._ask, args=(connect, self._asked[2]), daemon=True).start()
        _, asked_at, ended = self._asked
        if self._vendor == "mysql" and not ended.wait(max(0.0, asked_at + WAIT_SECONDS - real_time())):
            # Unlike PostgreSQL, it does show uncommitted rows at that level.
            return Level.READ_UNCOMMITTED if real_time() < asked_at + GIVE_UP_SECONDS else Level.SNAPSHOT
        return Level.SNAPSHOT if self._level is None else self._level

    @staticmethod
    def _is_retry_due(asked_at: float, ended: threading.Event) -> bool:
        return ended.is_set() and real_time() > asked_at + RETRY_SECONDS

    def _ask(self, connect: Callable[[], Any], ended: threading.Event) -> None:
        try:
            with closing(connect()) as connection, closing(connection.cursor()) as cursor:
                cursor.execute(_QUERIES[self._vendor])
                self._level = level_named(str(cursor.fetchall()), Level.SNAPSHOT)
        except Exception as error:
            _log.info("assuming snapshots, because the database's isolation level is not known: %s", error)
        finally:
            ended.set()
