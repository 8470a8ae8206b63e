"""Every file in TOML is read as editors save it, and its patterns are remarked on."""

from collections.abc import Callable
from pathlib import Path

import pytest
import typer

from cacheservice.cli.commands.follow import _read_mapping
from cacheservice.cli.commands.sql import _read_tables
from cacheservice.cli.nodes.serve import _load_settings
from cacheservice.client import NearCache
from cacheservice.server.auth.rules import AccessFile
from cacheservice.tools.follow.mapping import parse_mapping
from cacheservice.tools.follow.problems import pattern_problems

ACCESS = '[nodes]\ncertificates = ["n"]\n[applications."é"]\ncertificates = ["a"]\nread = ["page:*"]\n'
FILES: dict[str, tuple[str, Callable[[Path], object]]] = {
    "settings": ('[namespaces."é"]\n', lambda path: [*_load_settings({"config": str(path)})[0].namespaces]),
    "access": (ACCESS, lambda path: AccessFile(path).rules.names),
    "mapping": ('[tables."é"]\nkeys = ["a"]\n', lambda path: [t.name for t in _read_mapping(path, "public")]),
    "tables": ('["é"]\nprefix = "a:"\n', lambda path: [*_read_tables(path, lambda prefix: prefix)]),
}


@pytest.mark.parametrize("kind", FILES)
def test_utf_8_with_a_mark_is_read_and_utf_16_refused(
    kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (text, read), path = FILES[kind], tmp_path / "file.toml"
    path.write_text(text, "utf-8-sig", newline="\r\n")
    assert read(path) == ["é"]
    path.write_text(text, "utf-16")
    with pytest.raises((ValueError, typer.Exit)) as refused:
        read(path)
    assert "save it as UTF-8" in f"{refused.value}{capsys.readouterr().err}"


def test_a_pattern_as_a_namespace_gets_a_warning() -> None:
    _, _, warnings = _load_settings({"namespaces": {"session*": {}}})  # type: ignore[dict-item]
    assert any("'session*' is a name, not a pattern" in each for each in warnings)


def test_a_pattern_as_a_right_or_in_a_near_cache_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (path := tmp_path / "access.toml").write_text(ACCESS, "utf-8")
    AccessFile(path)
    NearCache(prefixes=("page:*",))
    assert ["write 'page:'" in each for each in caplog.messages] == [True, True]


def test_patterns_in_a_mapping_fail_its_check() -> None:
    mapping = '[tables.t]\nkeys = ["a:{id}", "b:${id}", "c:*"]\ntags = ["t:%s"]\ntagged_prefixes = ["page:*"]'
    problems = list(pattern_problems(parse_mapping(mapping)))
    assert [each.text.split("'")[1] for each in problems] == ["b:${id}", "c:*", "t:%s", "page:*"]
    assert not any(each.is_note for each in problems)
