"""Runs Apache Ignite nodes that hold the products of `benchmarks sql`.

The cache is partitioned, with one backup and without persistence. Rows are Ignite's binary objects with typed
fields, so no JSON is parsed, and queries enter at a node, so there is no client to pay for. The SQL engine,
H2, is the default. Keys are integers. There is no secondary index: the query selects a third of the rows.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.cluster.sql_callers import product
from benchmarks.harness.servers import free_ports, program
from benchmarks.harness.steady_load import say
from benchmarks.harness.unavailable import BenchmarkImpossible
from cacheservice.testing import wait_until

_SOURCES = Path(__file__).with_name("ignite")
_OPENED = (
    "java.io java.lang java.lang.invoke java.math java.nio java.time java.util java.util.concurrent"
    " java.util.concurrent.atomic java.util.concurrent.locks jdk.internal.access jdk.internal.misc sun.nio.ch"
)
_JAVA_OPTIONS = (
    # Rows are off the heap. Without a limit, uncollected garbage would count as Ignite's memory.
    "-Xmx512m",
    "-XX:+UseParallelGC",  # The collector for throughput.
    "-Djava.net.preferIPv4Stack=true",
    "-DIGNITE_UPDATE_NOTIFIER=false",
    *(f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in _OPENED.split()),
)


class IgniteNode:
    """A JVM that runs ignite/Products.java until `stack` closes."""

    def __init__(self, stack: ExitStack, folder: Path, classpath: str, *ports: int) -> None:
        self._log = folder / f"{ports[0]}.log"
        command = (program("java"), *_JAVA_OPTIONS, "-cp", classpath, "Products", *map(str, ports))
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True
            )
        stack.enter_context(self.process)
        stack.callback(self.process.kill)

    def ask(self, command: str) -> Any:
        assert self.process.stdout is not None
        print(command, file=self.process.stdin, flush=True)
        if answer := self.process.stdout.readline():
            return json.loads(answer)
        raise BenchmarkImpossible(f"Ignite has exited:\n{self._log.read_text()}")


@contextmanager
def ignite(count: int, entries: int) -> Iterator[list[IgniteNode]]:
    """Yields `count` nodes once they hold the first `entries` products."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        classpath = _build(folder)
        ports = [free_ports(2) for _ in range(count)]
        nodes = [IgniteNode(stack, folder, classpath, *own, ports[0][0]) for own in ports]
        with (folder / "rows").open("w") as rows:
            for number in range(entries):
                print(*product(number).values(), sep="\t", file=rows)
        wait_until(lambda: all(node.ask("nodes") == count for node in nodes), "one Ignite cluster")
        say("Ignite has started")
        say(f"Ignite holds {nodes[0].ask('load rows'):,} rows")
        yield nodes


def _build(folder: Path) -> str:
    """Fetches Ignite from Maven Central, compiles the node into `folder`, and returns the class path."""
    fetch = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath"
    maven = (program("mvn"), "--batch-mode", "--quiet", fetch, f"-Dmdep.outputFile={folder}/jars")
    subprocess.run(maven, cwd=_SOURCES, check=True)
    jars = (folder / "jars").read_text()
    subprocess.run((program("javac"), "-cp", jars, "-d", folder, _SOURCES / "Products.java"), check=True)
    return f"{folder}:{jars}"
