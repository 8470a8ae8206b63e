"""Runs `cacheservice` with short timeouts, and an fsync that never returns after SIGUSR1."""

import signal
from threading import Event
from unittest.mock import patch

from cacheservice.__main__ import main

if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, lambda *_: patch("os.fsync", lambda _: Event().wait()).start())
    for name in ("snapshot.FINAL_SNAPSHOT_SECONDS", "snapshot.CANCEL_SECONDS", "intent_log.CLOSE_SECONDS"):
        patch(f"cacheservice.persistence.{name}", 0.1).start()
    main()
