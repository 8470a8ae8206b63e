"""The command `cacheservice`, with a clock that a signal moves past the lifetime of tombstones."""

import signal
import time

SKIP = signal.SIGUSR2
SKIPPED_NS = 11 * 60 * 10**9


def main() -> None:
    skipped = 0

    def skip(*_: object) -> None:
        nonlocal skipped
        skipped += SKIPPED_NS

    monotonic_ns, time_ns = time.monotonic_ns, time.time_ns
    time.monotonic_ns = lambda: monotonic_ns() + skipped
    time.time_ns = lambda: time_ns() + skipped
    signal.signal(SKIP, skip)

    from cacheservice.__main__ import main as command

    command()


if __name__ == "__main__":
    main()
