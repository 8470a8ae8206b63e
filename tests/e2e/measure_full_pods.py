"""What a rolling update of pods whose memory is full costs those who read by Zipf's law.

    python -m benchmarks full_pods [--memory 256MiB] [--value-bytes 100 4000] [--source build/compiled]

The pods are processes with the settings and limits of the Helm chart (tests/e2e/pods.py), so this
needs root, and helm from `make tools`. `--source` is a folder with another build of the nodes.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.e2e.deploy.rendering import charted
from tests.e2e.full_caches import update_full_pods
from tests.e2e.pods import Kubernetes

ROOT = Path(__file__).resolve().parents[2]


async def measure(value_bytes: int, memory: str, source: Path | None) -> dict[str, str]:
    objects = charted(lambda name: str(ROOT / ".tools" / name), "--set", f"maxMemory={memory}")
    with TemporaryDirectory() as folder, Kubernetes(Path(folder), source=source) as kubernetes:
        pods = kubernetes.install(objects)
        pods.wait_ready()
        began = time.perf_counter()
        outcome = await update_full_pods(pods, objects, value_bytes)
        loss = outcome.loss
        return {
            "hit ratio before": f"{outcome.before:.2%}",
            "during the update": f"{outcome.during:.2%}",
            "after it": f"{outcome.after:.2%}",
            "failed requests": f"{len(outcome.failures):,}",
            "entries": f"{loss.of:,}",
            "without room": f"{loss.without_room:,}",
            "lost": f"{loss.entries:,}",
            "reads that ask for them": f"{loss.share_of_reads:.2%}",
            "longest stop of a pod, seconds": f"{pods.longest_stop_seconds:.1f}",
            "seconds": f"{time.perf_counter() - began:.0f}",
        }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--memory", default="256MiB", help="max_memory of each pod")
    parser.add_argument("--value-bytes", type=int, nargs="+", default=[100, 4_000])
    parser.add_argument("--source", type=Path)
    options = parser.parse_args()
    source = options.source.resolve() if options.source else None
    for size in options.value_bytes:
        print(f"Values of {size:,} bytes")
        for name, figure in asyncio.run(measure(size, options.memory, source)).items():
            print(f"  {name:32}{figure:>10}")


if __name__ == "__main__":
    main()
