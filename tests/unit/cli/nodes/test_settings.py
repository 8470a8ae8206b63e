"""Mistakes in settings are reported with their flag, variable or file, and with what is valid."""

import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from cacheservice.cli.main import app
from cacheservice.cli.nodes.settings import InvalidSettings, load_settings
from cacheservice.server.config import SIZES, Settings
from cacheservice.util.units import format_duration, parse_duration


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def mistakes(toml: bytes = b"", **flags: str) -> str:
    Path("node.toml").write_bytes(toml)
    with pytest.raises(InvalidSettings) as raised:
        load_settings({"config": "node.toml", **flags})
    return str(raised.value)


@pytest.mark.parametrize(
    ("text", "size"), [("512Mi", 2**29), ("2Gi", 2**31), ("0.5 GiB", 2**29), ("2G", 2e9), ("2000000", 2e6)]
)
def test_sizes_are_parsed_with_their_units(text: str, size: int) -> None:
    assert load_settings({"max_memory": text}).max_memory == size


def test_all_sizes_are_known_as_such() -> None:
    assert {name for name, field in Settings.model_fields.items() if "ByteSize" in repr(field)} == SIZES


@pytest.mark.parametrize(("text", "seconds"), [("90", 90), ("500ms", 0.5), ("1.5m", 90), ("1d1h1s", 90_001)])
def test_durations_are_parsed_and_formatted(text: str, seconds: float) -> None:
    Path("node.toml").write_text(f'namespaces.a.max_ttl_seconds = "{text}"')
    settings = load_settings({"stale_seconds": text, "config": "node.toml"})
    assert settings.stale_seconds == settings.namespaces["a"].max_ttl_seconds == seconds
    assert parse_duration(format_duration(seconds)) == seconds


@pytest.mark.parametrize(
    ("toml", "words"),
    [
        (b"max_memory = 4GiB\n", 'column 15); did you mean max_memory = "4GiB"?'),
        (b"maxmemory 4gb", 'did you mean max_memory = "4gb"?'),
        (b"\xff", "is not UTF-8 text"),
        (b'max-memory = "1Gi"', "max-memory is not a setting; did you mean max_memory?"),
        (b"port = 1", "did you mean listen?"),
        (b'max_memory = "1,5GiB"', "max_memory must be a size such as 512MiB or 2Gi, got '1,5GiB'"),
        (b"max_memory = 512", "max_memory must be at least 1MiB, got 512"),
        (b'drain_seconds = "5 min"', "a duration such as"),
        (b'policy = "allkeys-lru"', "policy must be 'lru', "),
        (b"share = 0.5", "put it under [namespaces.NAME]"),
        (b'[namespaces.a]\nzone = "a"', "namespaces.a.zone is a setting of the node"),
        (b"[namespaces.a]\nmax_ttl = 1", "did you mean max_ttl_seconds?"),
        (b'journal = "write"', "needs a data_dir"),
    ],
)
def test_a_mistake_in_the_file(toml: bytes, words: str) -> None:
    message = mistakes(toml)
    assert "node.toml" in message
    assert words in message


@pytest.mark.parametrize("toml", [b"requirepass hunter2", b'requirepass = "hunter2"'])
def test_values_of_unknown_settings_are_not_printed(toml: bytes) -> None:
    assert "hunter2" not in mistakes(toml)


def test_the_source_whose_value_counts_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CACHESERVICE_WORKERS", "1")
    monkeypatch.setenv("CACHESERVICE_WEIGHT", "x")
    monkeypatch.setenv("CACHESERVICE_NAMESPACES", '{"a": {"share": 0.5}}')
    assert mistakes(b"weight = 1\nnamespaces.a.ttl_jitter = 2", workers="0").splitlines() == [
        "--workers must be at least 1, got '0'",
        "CACHESERVICE_WEIGHT must be a whole number, got 'x'",
        "node.toml: namespaces.a.ttl_jitter must be at most 0.9, got 2",
    ]


@pytest.mark.parametrize(
    ("variable", "words"),
    [
        ("CACHESERVICE_NAMESPACES", "must be JSON such as"),
        ("CACHESERVICE_CONFIG", "must be an existing file"),
        ("CACHESERVICE_MAX_MEMROY", "is not a setting; did you mean CACHESERVICE_MAX_MEMORY?\n"),
    ],
)
def test_a_mistake_in_a_variable_stops_the_start(variable: str, words: str) -> None:
    done = CliRunner().invoke(app, ["serve"], env={variable: "session"})
    assert done.exit_code == 2
    assert done.stderr.startswith(f"error: {variable} {words}")


@pytest.mark.parametrize("arguments", [["--host", "0.0.0.0"], ["--config", "node.toml"], []])
def test_host_is_refused_with_both_settings_that_may_be_meant(arguments: list[str]) -> None:
    Path("node.toml").write_text('host = "0.0.0.0"')
    done = CliRunner().invoke(app, ["serve", *arguments], env={"CACHESERVICE_HOST": "" if arguments else "a"})
    assert done.exit_code == 2
    assert "--listen" in done.stderr
    assert "--failure-domain" in done.stderr


def test_a_node_with_scripts_does_not_start_without_lua(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "lupa", None)
    result = CliRunner().invoke(app, ["serve", "--redis-scripts", "true"])
    assert result.exit_code == 2
    assert "cacheservice[lua]" in result.output
