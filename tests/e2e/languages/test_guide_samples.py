"""Runs the samples in Go, TypeScript and Java of the guides with tabs. docs/test_docs.py runs Python's.

Each language's blocks become one program, which must print what their comments say.
"""

import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from cacheservice.testing import LocalCluster
from tests.documents import ROOT, blocks_of
from tests.e2e import ts_package
from tests.e2e.go_program import BUILD_SECONDS, go, run

pytestmark = pytest.mark.timeout(2 * BUILD_SECONDS)

PAGES = [ROOT / f"docs/guides/{name}.md" for name in ("collections", "locks-and-rate-limits", "pubsub")]
LABELS = {"python": "Python", "go": "Go", "ts": "TypeScript", "java": "Java"}
EXAMPLE = ROOT / "clients/examples/feed_services"

GO = """
package main

import ("cacheservice"; "context"; "errors"; "fmt"; "os"; "time")

func must(err error) { if err != nil { panic(err) } }

func main() {
    ctx := context.Background()
    cache, err := cacheservice.New(cacheservice.Config{Addresses: os.Args[1:], Timeout: 30 * time.Second})
    must(err)
    defer cache.Close()
    SAMPLES
}
"""
TYPESCRIPT = """
import { Client } from "cacheservice";

await using cache = new Client(process.argv[2], { timeoutMs: 30_000 });
SAMPLES
"""
JAVA = """
import cacheservice.*;

void main(String[] addresses) {
  try (var cache = CacheClient.builder(addresses).timeout(Duration.ofSeconds(30)).build()) {
    SAMPLES
  }
}
"""


@pytest.fixture
def address() -> Iterator[str]:
    """Not the shared cluster, because the samples of all languages use the same keys."""
    with LocalCluster(1) as cluster:
        yield cluster.addresses[0]


def assemble(file: Path, language: str, program: str, scope: str = "{\nSAMPLE}\n") -> list[str]:
    """Writes the program with each sample in a scope of its own. Returns the lines that it must print."""
    samples = [block.code for page in PAGES for block in blocks_of(page) if block.language == language]
    code = "".join(scope.replace("SAMPLE", sample) for sample in samples)
    # A busy machine may need more than five seconds for a lock that is free.
    file.write_text(program.replace("SAMPLES", code.replace("timeout(5_000)", "timeout(60_000)")))
    expected = re.findall(r"(?m)(?:fmt\.Println|console\.log|IO\.println)\(.* // (.+)$", code)
    assert len(expected) >= len(samples) > 0
    return expected


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_each_task_has_a_tab_for_each_language(page: Path) -> None:
    languages = [block.language for block in blocks_of(page) if block.language in LABELS]
    assert languages == [*LABELS] * max(1, languages.count("python"))
    tabs = re.findall(r"(?m)^\*\*(\w+)\*\*\n\n```(\w+)$", page.read_text())
    assert tabs == [(LABELS[language], language) for language in languages]


def test_the_samples_in_go_print_what_they_say(address: str, tmp_path: Path) -> None:
    expected = assemble(tmp_path / "samples.go", "go", GO, "must(func() error {\nSAMPLE return nil }())\n")
    assert go("run", str(tmp_path / "samples.go"), address).splitlines() == expected


def test_the_samples_in_typescript_print_what_they_say(address: str, tmp_path: Path) -> None:
    """The same run of the compiler checks the types of the example's server."""
    ts_package.build()
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node_modules/cacheservice").symlink_to(ts_package.PACKAGE)
    (tmp_path / "node_modules/@types").symlink_to(ts_package.PACKAGE / "node_modules/@types")
    shutil.copy(EXAMPLE / "server.mts", tmp_path)
    expected = assemble(tmp_path / "samples.mts", "ts", TYPESCRIPT)
    ts_package.run(*ts_package.TSC, "samples.mts", "server.mts", folder=tmp_path)
    assert ts_package.run("node", "samples.mjs", address, folder=tmp_path).splitlines() == expected


@pytest.mark.java
def test_the_samples_in_java_print_what_they_say(address: str, tmp_path: Path) -> None:
    target = ROOT / "clients/java/client/target"
    class_path = os.pathsep.join([str(target / "classes"), (target / "class-path.txt").read_text()])
    expected = assemble(tmp_path / "Samples.java", "java", JAVA)
    command = ["java", "-XX:TieredStopAtLevel=1", "--class-path", class_path, "Samples.java", address]
    assert run(command, tmp_path, None, BUILD_SECONDS).splitlines() == expected


def test_the_writer_of_the_example_passes_the_linters_of_go() -> None:
    go("vet", str(EXAMPLE / "writer.go"))
    assert run([f"{go('env', 'GOROOT').strip()}/bin/gofmt", "-l", "."], EXAMPLE, None, BUILD_SECONDS) == ""
