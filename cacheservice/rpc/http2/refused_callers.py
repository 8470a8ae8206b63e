"""Logs which callers TLS refused, and why. They themselves get an error that seldom says enough."""

from __future__ import annotations

import logging
import ssl
import time
from collections.abc import Callable
from typing import Final

_log = logging.getLogger(__name__)

PAUSE_SECONDS: Final = 60.0
"""How long the same problem is not logged again, however many callers have it."""
_PROBLEMS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it has no certificate",
    "WRONG_VERSION_NUMBER": "it does not use TLS",
    "HTTP_REQUEST": "it does not use TLS",
}


class RefusedCallers:
    """Logs each kind of problem at most once per PAUSE_SECONDS, with the latest caller that has it."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._told: dict[str, float] = {}
        self._silent: dict[str, int] = {}

    def add(self, caller: str, error: OSError) -> None:
        """Logs the error of a handshake. Callers that only hang up, such as probes of a port, are no news."""
        if not isinstance(error, ssl.SSLError):
            _log.debug("%s ended its handshake: %s", caller, error)
            return
        problem = _problem(error)
        now = self._clock()
        if now - self._told.get(problem, -PAUSE_SECONDS) < PAUSE_SECONDS:
            self._silent[problem] = self._silent.get(problem, 0) + 1
            return
        self._told[problem] = now
        before = self._silent.pop(problem, 0)
        _log.warning("refused %s: %s%s", caller, problem, f" ({before} more since then)" if before else "")


def _problem(error: ssl.SSLError) -> str:
    """One of few texts, so that it can be remembered."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not accepted: {error.verify_message}"
    reason = error.reason or "UNKNOWN"
    if "_ALERT_" in reason:
        return f"it does not accept this node's certificate: {_plain(reason.partition('_ALERT_')[2])}"
    return _PROBLEMS.get(reason, _plain(reason))


def _plain(reason: str) -> str:
    return reason.lower().replace("_", " ")
