"""What the documents show is what happens: samples run, and commands, files and links exist."""

import ast
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from configparser import ConfigParser
from pathlib import Path
from textwrap import indent

import kubernetes_validate
import pytest
import yaml

from cacheservice import SyncClient
from cacheservice.server.config import Settings
from cacheservice.testing import free_port
from cacheservice.testing.processes import DEADLINE_SECONDS
from tests import fork_server
from tests.documents import PORTS, ROOT, Block, Reader, blocks_of, environment
from tests.e2e.command_table import COMMANDS

PAGES = [
    *(
        ROOT / name
        for name in ("README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md")
    ),
    ROOT / "clients/conformance/PROTOCOL.md",
    ROOT / "clients/examples/feed_services/README.md",
    ROOT / "clients/stubs/README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
]
RUN = {"python", "sh", "console"}
LANGUAGES = RUN | {
    "toml",
    "ini",
    "yaml",
    "go",
    "java",
    "ts",
    "xml",
    "cmake",
    "cpp",
    "rust",
    "properties",
    "proto",
    "text",
}
BLOCKS = {page: blocks_of(page) for page in PAGES}
TARGETS = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))

each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)


def samples(page: Path) -> list[Block]:
    if page.name == "replacing-redis.md":
        return []  # resp/test_programs.py runs them, with Celery, Channels and a Redis.
    return [block for block in BLOCKS[page] if (block.language in RUN or block.file) and not block.not_run]


@pytest.fixture(scope="module")
def launchers() -> Iterator[Path]:
    with fork_server.launchers(environment()) as folder:
        yield folder


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory, launchers: Path) -> Iterator[int]:
    """The first of three nodes, as `make run` starts them, for pages that take those for granted."""
    port = free_port(PORTS)
    reader = Reader(tmp_path_factory.mktemp("nodes"), port, launchers)
    reader.run(Block("the nodes", 0, "sh", "background", "make run\n"))
    yield port
    reader.close()


@pytest.mark.parametrize("page", [page for page in PAGES if samples(page)], ids=lambda page: page.name)
def test_samples_run_in_their_order(
    page: Path, tmp_path: Path, launchers: Path, tool: Callable[[str], str], request: pytest.FixtureRequest
) -> None:
    blocks = samples(page)
    if any("grpcurl " in command for block in blocks for command in block.commands):
        tool("grpcurl")
    starts_nodes = any(block.mark == "background" for block in blocks)
    reader = Reader(
        tmp_path, free_port(PORTS) if starts_nodes else request.getfixturevalue("port"), launchers
    )
    try:
        for block in blocks:
            reader.run(block)
    finally:
        reader.close()
        if not starts_nodes:
            empty(request.getfixturevalue("port"))


@pytest.mark.parametrize(
    ("language", "code"),
    [
        ("python", "raise ValueError"),
        ("python", "import os; os.kill(os.getpid(), 9)"),
        ("python", "print(1)  # 2"),
        ("sh", "cacheservice no-such-command"),
        ("sh", "python -c 'exit(1)'"),
    ],
)
def test_a_wrong_sample_fails(language: str, code: str, tmp_path: Path, launchers: Path) -> None:
    with pytest.raises(AssertionError):
        Reader(tmp_path, 0, launchers).run(Block("a page", 1, language, "", code))


def empty(port: int) -> None:
    with SyncClient(f"127.0.0.1:{port}", timeout=DEADLINE_SECONDS) as cache:
        cache.delete_many([entry.key for entry in cache.scan()])


@each_page
def test_every_block_says_what_it_is(page: Path) -> None:
    assert page.read_text().count("\n```") == 2 * len(BLOCKS[page])
    for block in BLOCKS[page]:
        assert block.language in LANGUAGES, block


@each_page
def test_samples_that_are_not_run_pass_static_checks(page: Path) -> None:
    for block in BLOCKS[page]:
        if block.language == "python":
            compile(block.code, str(block), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        elif block.language == "ini":
            ConfigParser(strict=False, interpolation=None).read_string(block.code)
        elif block.language == "yaml":
            for found in yaml.safe_load_all(block.code):
                if isinstance(found, dict) and found.get("apiVersion") in ("v1", "apps/v1", "policy/v1"):
                    kubernetes_validate.validate(found, "1.37", strict=True)


@each_page
def test_settings_are_taken_by_a_node(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in Settings.model_fields:
        monkeypatch.delenv(f"CACHESERVICE_{name.upper()}", raising=False)
    file = tmp_path / "node.toml"
    for block in BLOCKS[page]:
        if block.language == "toml" and not block.file:
            file.write_text(block.code)
            Settings(config=file)


@each_page
def test_documented_commands_exist(page: Path) -> None:
    """Those in the text, too."""
    text = page.read_text()
    commands = [command for block in BLOCKS[page] for command in block.commands]
    commands += re.findall(r"(?<!`)`([^`\n]+)`(?!`)", text)
    for command in commands:
        for name in re.findall(r"\bmake ([a-z][a-z-]+)", command):
            assert name in TARGETS, command
        for name in re.findall(r"(?:python -m benchmarks |make bench NAME=)(\w+)", command):
            assert [*ROOT.glob(f"benchmarks/*/{name}.py")], command
        for name in re.findall(r"kubectl apply -k (\S+)", command):
            assert (ROOT / name / "kustomization.yaml").exists(), command
        for name, test in re.findall(r"pytest \"?(tests/[\w/.]+)(?:::(\w+))?", command):
            assert f"def {test}" in (ROOT / name).read_text(), command
        for arguments in re.findall(r"(?:^|[\s/])cacheservice ([a-z]+(?: [^|;&>]*)?)", command):
            check_usage(arguments)


def test_each_benchmark_is_cited() -> None:
    listed = subprocess.check_output([sys.executable, "-m", "benchmarks"], cwd=ROOT, text=True)
    text = "".join(page.read_text() for page in (*PAGES, *ROOT.glob("clients/*/README.md")))
    cited = set(re.findall(r"(?:python -m benchmarks |make bench NAME=)(\w+)", text))
    assert set(re.findall(r"^  (\w+)", listed, re.MULTILINE)) - cited == set()


def check_usage(arguments: str) -> None:
    name, *given = shlex.split(arguments, comments=True)
    assert name in COMMANDS, arguments
    known = {option for parameter in COMMANDS[name].params for option in parameter.opts}
    assert {word.partition("=")[0] for word in given if word.startswith("--")} <= known, arguments


@each_page
def test_links_lead_somewhere(page: Path) -> None:
    # In Go, the call of a generic function looks like a link.
    text = re.sub(r"```go\n.*?```", "", page.read_text(), flags=re.DOTALL)
    for target in re.findall(r"\]\((?!https?:)([^)]+)\)", text):
        path, _, heading = target.partition("#")
        file = (page.parent / path) if path else page
        assert file.exists(), target
        if heading:
            titles = re.findall(r"^#+ (.+)$", file.read_text(), re.MULTILINE)
            assert heading in {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}, (
                target
            )


@each_page
def test_names_stand_in_the_files_that_are_said_to_have_them(page: Path) -> None:
    text = " ".join(page.read_text().split())
    for name, target in re.findall(r"`(\w+)`[^`|.]* in \[[^\]]+\]\(([^)#]+\.(?:py|proto))\)", text):
        assert re.search(rf"\b{name}\b", (page.parent / target).read_text()), f"{name} in {target}"


@each_page
def test_each_installation_ends_with_three_pods(page: Path) -> None:
    for block in BLOCKS[page]:
        if any(command.startswith(("helm install", "kubectl apply -k")) for command in block.commands):
            assert re.search(r"replicas[ =]3", block.code), block


def test_the_function_in_java_is_the_one_that_is_tested() -> None:
    block, *_ = [each for each in BLOCKS[ROOT / "clients/stubs/README.md"] if each.language == "java"]
    assert indent(block.code, "  ") in (ROOT / "tests/e2e/languages/java_client/Client.java").read_text()


@pytest.mark.parametrize("page", ["java.md", "grpc-services.md", "spring.md", "tenants.md"])
def test_samples_in_java_are_quoted_from_its_tests(page: str) -> None:
    tests = " ".join(
        word for path in ROOT.glob("clients/java/**/*Test.java") for word in path.read_text().split()
    )
    blocks = [each for each in BLOCKS[ROOT / "docs/guides" / page] if each.language == "java"]
    assert blocks
    for block in blocks:
        assert " ".join(block.code.split()) in tests, block
