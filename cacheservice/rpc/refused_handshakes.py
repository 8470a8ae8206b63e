"""Counts and logs the TLS handshakes that fail. Their callers reach nothing else that would show them."""

import logging
import ssl
import time
from collections.abc import Callable
from typing import Final

_log = logging.getLogger(__name__)

PAUSE_SECONDS: Final = 60.0
"""Minimum time between two log lines about the same kind of handshake failure."""
RECENT_MINUTES: Final = 15
"""Time for which `cacheservice status` warns of a refused handshake."""
_HAS_EXPIRED: Final = 10
"""OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED."""
_REASONS: Final = {
    "expired_certificate": ("has an expired certificate", "renew the caller's certificate"),
    "untrusted_certificate": (
        "has a certificate that is not trusted",
        "give the caller one that tls_ca has signed",
    ),
    "no_certificate": ("has no certificate", "give the caller a certificate"),
    "node_certificate": ("does not accept the node's certificate", "check the caller's CA and server name"),
    "plaintext": ("does not use TLS", "turn TLS on in the caller"),
    "other": ("does not agree on the protocol", "check the caller's versions of TLS and its ciphers"),
}
"""For each label of the metric, what is wrong with the caller, and what to do."""
_OPENSSL_REASONS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "no_certificate",
    "WRONG_VERSION_NUMBER": "plaintext",
    "HTTP_REQUEST": "plaintext",
}


def check_expiry(not_after: float) -> None:
    """Raises the error of a full handshake if a certificate has expired."""
    if time.time() > not_after:
        error = ssl.SSLCertVerificationError()
        error.verify_code, error.verify_message = _HAS_EXPIRED, "certificate has expired"
        raise error


class RefusedHandshakes:
    """The failed handshakes of a node's ports. Logs each cause at most once per PAUSE_SECONDS."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.counts = dict.fromkeys(_REASONS, 0)
        """By reason. All begin at 0, as Prometheus does not count a series' first value as an increase."""
        self._clock = clock
        self._last_at: dict[str, float] = {}
        self._logged_at: dict[str, float] = {}
        self._suppressed: dict[str, int] = {}

    def add(self, caller: str, error: OSError) -> None:
        """Counts a failed handshake. A disconnect, as from a port probe, is only logged at DEBUG level."""
        if not isinstance(error, ssl.SSLError):
            _log.debug("%s aborted the TLS handshake: %s", caller, error)
            return
        reason, problem = _classify(error)
        self.counts[reason] += 1
        now = self._last_at[reason] = self._clock()
        if now - self._logged_at.get(problem, -PAUSE_SECONDS) < PAUSE_SECONDS:
            self._suppressed[problem] = self._suppressed.get(problem, 0) + 1
            return
        self._logged_at[problem] = now
        before = self._suppressed.pop(problem, 0)
        _log.warning("refused %s: %s%s", caller, problem, f" ({before} more since then)" if before else "")

    def warnings(self) -> list[tuple[str, str]]:
        """Returns each recent reason and its remedy, without a count, so that those of all nodes merge."""
        since = self._clock() - RECENT_MINUTES * 60
        return [
            (
                f"TLS handshakes were refused in the last {RECENT_MINUTES} minutes: a caller {what}",
                f"{action}; the nodes' logs have its address",
            )
            for reason, (what, action) in _REASONS.items()
            if self._last_at.get(reason, since) > since
        ]


def _classify(error: ssl.SSLError) -> tuple[str, str]:
    """Returns the label and the words for the log. Both come from small sets, so they can be keys."""
    if isinstance(error, ssl.SSLCertVerificationError):
        label = "expired_certificate" if error.verify_code == _HAS_EXPIRED else "untrusted_certificate"
        return label, f"its certificate is not accepted: {error.verify_message}"
    reason = error.reason or "UNKNOWN"
    alert = reason.partition("_ALERT_")[2]
    if "CERTIFICATE" in alert or alert in ("UNKNOWN_CA", "DECRYPT_ERROR"):  # The last is a bad signature.
        return "node_certificate", f"it does not accept this node's certificate: {_plain(alert)}"
    if known := _OPENSSL_REASONS.get(reason):
        return known, f"it {_REASONS[known][0]}"
    return "other", _plain(reason)


def _plain(reason: str) -> str:
    return reason.lower().replace("_", " ")
