"""The stubs and the clients for Go, TypeScript and Java, each in a process that also has its peer.

A worker's arguments are the SHA-1 digests of the scripts GCRA and UNLOCK. Each line of its input asks for a
turn, with these fields between tabs: the feature, `ours` or `theirs`, the server's address, the size, the
length of a key, the number of different keys, the number of calls, and the number of callers. It answers with
the seconds of the calls, and the sum of the `items` that they have read or changed.
"""

import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.features.measure import Caller, Driver
from benchmarks.features.python_rows import CPU_ROWS, ROWS, named
from benchmarks.features.rows import SCRIPTS, Row, Server
from benchmarks.harness.go import ROOT, build_loader
from benchmarks.harness.servers import cpu_seconds, program
from benchmarks.harness.typescript import PACKAGE, build_package

HERE = Path(__file__).parent

_BASIC_ROWS = (
    *named("get; set; set, if absent; delete; touch; incr; rate_limit; lock"),
    *named("get_or_load; get_or_load, a miss; get_many; set_many; delete_many"),
    *(row._replace(name=f"{row.name}, 32 callers", callers=32) for row in named("get; set")),
    *named("get, large; set, large; get_many, large; set_many, large; delete_many, large"),
    *named("invalidate_tag; invalidate_prefix; publish; scan"),
)
CLIENT_ROWS = (
    *_BASIC_ROWS,
    *CPU_ROWS,
    *named("get_or_load_many; hash.all, large; list.range, large"),
    *named("unsorted_set.members, large; sorted_set.range, large"),
    *(row for row in ROWS if "." in row.name and "," not in row.name),
)
"""Each worker makes the same calls as python_rows.py."""
STUB_ROWS = (
    *_BASIC_ROWS,
    *named("hash.set; hash.get; hash.all; hash.all, large"),
    *named("list.push; list.pop; list.range; list.range, large"),
    *named("unsorted_set.add; unsorted_set.contains; unsorted_set.members; unsorted_set.members, large"),
    *named("sorted_set.add; sorted_set.incr; sorted_set.range; sorted_set.range, large"),
)


@contextmanager
def worker(*command: str | Path) -> Iterator[Driver]:
    pipe = subprocess.PIPE
    with subprocess.Popen([*command, *SCRIPTS.values()], stdin=pipe, stdout=pipe, text=True) as process:

        def driver(row: Row, server: Server, size: int) -> AbstractAsyncContextManager[Caller]:
            feature = re.sub(", (large|.*callers)$", "", row.name)
            side = "ours" if server.is_ours else "theirs"

            async def run(keys: Sequence[str], calls: int) -> float:
                request = feature, side, server.address, size, len(keys[0]), len(keys), calls, row.callers
                cpu_before = cpu_seconds([process.pid])
                print(*request, sep="\t", file=process.stdin, flush=True)
                if not (answer := process.stdout.readline()):
                    raise RuntimeError("the worker has ended")
                seconds, items = map(float, answer.split())
                if items != calls * row.items_at(size):
                    raise RuntimeError(f"{calls} calls ({side}, size {size}) have done {items:.0f} items")
                return cpu_seconds([process.pid]) - cpu_before if row.times_cpu else seconds

            return nullcontext(run)

        yield driver


@contextmanager
def go(kind: str) -> Iterator[Driver]:
    with TemporaryDirectory() as folder, worker(build_loader(Path(folder), "./features"), kind) as driver:
        yield driver


def node() -> AbstractContextManager[Driver]:
    build_package()
    return worker(program("node"), HERE / "worker.mjs", PACKAGE)


@contextmanager
def java() -> Iterator[Driver]:
    client = (ROOT / "clients/java/client").resolve()
    with TemporaryDirectory() as folder:

        def jars(project: Path, *goals: str) -> str:
            fetch = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath"
            options = "--batch-mode", "--quiet", "-DincludeScope=runtime", f"-Dmdep.outputFile={folder}/jars"
            subprocess.run([program("mvn"), *options, *goals, fetch], cwd=project, check=True)
            return Path(folder, "jars").read_text()

        class_path = f"{client}/target/classes:{jars(client, 'compile')}:{jars(HERE / 'java')}"
        options = "-XX:+UseSerialGC", "-Xms512m", "--sun-misc-unsafe-memory-access=allow"
        options += "--enable-native-access=ALL-UNNAMED", "-cp", class_path
        with worker(program("java"), *options, HERE / "java/Worker.java") as driver:
            yield driver
