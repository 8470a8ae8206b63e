"""Feeds each of the `targets` with random bytes, guided by what code they reach: `make fuzz`.

Needs atheris. An input that breaks something is printed, and ends the run: add it to `FINDS` in
test_targets.py.
"""

import logging
import subprocess
import sys
import tempfile
from pathlib import Path

import atheris

MAX_BYTES = 4_096


def fuzz(target: str, folder: str, seconds: str) -> None:
    """Does not return: the process ends after that time, or with an error at the first find."""
    with atheris.instrument_imports(include=["cacheservice"], enable_loader_override=False):
        from tests.fuzz.targets import TARGETS
    logging.disable()
    for number, seed in enumerate(TARGETS[target].seeds()):
        Path(folder, f"seed-{number}").write_bytes(seed)
    limits = (f"-max_total_time={seconds}", f"-max_len={MAX_BYTES}", "-timeout=10", "-rss_limit_mb=1024")
    output = (f"-artifact_prefix={folder}/", "-verbosity=0", "-print_final_stats=1")
    options = [sys.argv[0], folder, *output, *limits]
    atheris.Setup(options, TARGETS[target].feed)
    atheris.Fuzz()


def main() -> int:
    # Not at the top: what `fuzz` does not import first is not instrumented.
    from tests.fuzz.targets import TARGETS

    seconds = max(1, int(sys.argv[1]) // len(TARGETS))
    failed = 0
    for target in TARGETS:
        print(f"{target}, {seconds} s", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            command = (sys.executable, "-m", "tests.fuzz", target, folder, str(seconds))
            failed |= subprocess.run(command).returncode
            for find in (*Path(folder).glob("crash-*"), *Path(folder).glob("timeout-*")):
                print(f"{target}: {find.read_bytes()!r}")
    return int(failed != 0)


if __name__ == "__main__":
    if len(sys.argv) == 2:
        sys.exit(main())
    fuzz(*sys.argv[1:])
