from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

from cacheservice.node.namespaces import JournalMode
from cacheservice.server.config import Settings
from cacheservice.server.from_settings import log_strict_requirements, namespaces_of

LOCKS: Any = {"lock": {"consistency": "strict"}}


def test_strict_overrides_what_a_namespace_inherits(tmp_path: Path) -> None:
    namespaces = namespaces_of(Settings(journal="second", data_dir=tmp_path, namespaces=LOCKS))
    strict, other = namespaces.of("lock:a"), namespaces.of("a")
    assert (strict.is_strict, strict.journal) == (True, JournalMode.WRITE)
    assert (other.is_strict, other.journal) == (False, JournalMode.SECOND)


def test_a_namespace_that_differs_from_the_node_gets_a_share() -> None:
    assert Settings(namespaces=LOCKS).shares == {"lock": 0.1}
    settings = Settings.model_validate(
        {"consistency": "strict", "namespaces": {"page": {"consistency": "default"}, "job": {}}}
    )
    assert (settings.shares, settings.strict_namespaces) == ({"page": 0.1}, ["", "job"])
    assert namespaces_of(settings).of("job:a").journal is JournalMode.NONE


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"journal": "second"}, "journal = 'second' contradicts"),
        ({"snapshot_seconds": 0}, "'strict' with a data_dir needs snapshot_seconds"),
        ({"namespaces": {"a": {"journal": "none"}}}, "namespaces.a.journal"),
        ({"namespaces": {"a": {"policy": "lfu", "share": 0.5}}}, "never evicts"),
    ],
)
def test_contradictions_are_refused(given: dict[str, Any], message: str, tmp_path: Path) -> None:
    with pytest.raises(ValidationError, match=message):
        Settings(consistency="strict", data_dir=tmp_path, **given)


def test_the_log_says_what_strict_needs(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "cacheservice")
    log_strict_requirements(Settings())
    assert not caplog.text
    log_strict_requirements(Settings(namespaces=LOCKS))
    assert "(lock) needs nodes in three failure domains" in caplog.text
    assert "needs a data_dir" in caplog.text
