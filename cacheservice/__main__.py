"""The command `cacheservice`, which is also `python -m cacheservice`."""

import atexit
import gc
import signal
import sys

from cacheservice.cli.early_signals import exit_on_signals


def main() -> None:
    """Runs the command line. Exits with a hint if the `server` extra is not installed."""
    command = sys.argv[1] if len(sys.argv) > 1 else ""
    exit_on_signals(command)
    # Scanning the modules for garbage, during imports and at exit, would take a fifth of a short command.
    gc.disable()
    gc.set_threshold(20_000)
    atexit.register(gc.freeze)
    try:
        from cacheservice.cli.main import main as run
        from cacheservice.cli.main import preload

        preload(command)
    except ModuleNotFoundError as error:
        sys.exit(f"{error.name} is missing. Nodes and the command line need cacheservice[server].")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    gc.freeze()
    gc.enable()
    run()


if __name__ == "__main__":
    main()
