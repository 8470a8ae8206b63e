"""A namespace inherits every setting that it leaves out from the top level."""

from dataclasses import replace
from typing import Any

import pytest

from cacheservice.keys import FOLLOWER_NAMESPACE
from cacheservice.node.regions.modes import RegionMode, mode_of
from cacheservice.server.config import InheritedSettings, Settings
from cacheservice.server.from_settings import namespaces_of
from cacheservice.server.regions.settings import log_inherited_regions

REGIONS = {"region": "eu", "regions_default": "copy"}
TOP_LEVEL: dict[str, Any] = {
    **{name: 7 for name in InheritedSettings.model_fields if "_second" in name},
    **REGIONS,
    "policy": "lfu",
    "compression": "dictionary",
    "journal": "second",
    "data_dir": "data",
    "ttl_jitter": 0.5,
    "early_refresh": 2,
    "verify": 0.5,
    "redis_nx_is_fill": True,
    "near_cache": True,
    "max_concurrent_loads": 7,
}


def settings_with(top_level: dict[str, Any], **own: Any) -> Settings:
    return Settings.model_validate(top_level | {"namespaces": {"a": own}})


def test_an_empty_section_changes_nothing() -> None:
    assert InheritedSettings.model_fields.keys() - TOP_LEVEL.keys() == {"consistency"}
    namespaces = namespaces_of(settings_with(TOP_LEVEL | {"journal": "none"}))
    assert namespaces.of("a:1") == namespaces.default
    assert (namespaces.default.max_ttl_ms, mode_of(namespaces, "")) == (7_000, RegionMode.COPY)


def test_a_default_value_overrides_too_also_in_a_worker() -> None:
    own = {name: field.default for name, field in InheritedSettings.model_fields.items()}
    del own["ttl_jitter"]
    settings = settings_with(TOP_LEVEL, **own, share=0.5, regions="local")
    of_worker = Settings.model_validate_json(settings.model_dump_json(exclude_unset=True))
    expected = replace(namespaces_of(Settings(ttl_jitter=0.5, default_ttl_seconds=0)).default, origin="a")
    assert namespaces_of(settings).of("a:1") == namespaces_of(of_worker).of("a:1") == expected


@pytest.mark.parametrize("setting", ["default_ttl_seconds", "max_ttl_seconds"])
@pytest.mark.parametrize(
    ("top_level", "own"),
    [
        ({}, {"consistency": "strict"}),
        ({}, {"journal": "second"}),
        ({}, {"policy": "noeviction", "share": 0.1}),
        ({"journal": "write"}, {}),
    ],
)
def test_a_namespace_that_cannot_be_reloaded_inherits_no_expiry(
    top_level: dict[str, Any], own: dict[str, Any], setting: str
) -> None:
    top_level = top_level | {"data_dir": "data", "ttl_jitter": 0.5, setting: 60}
    with pytest.raises(ValueError, match=rf"namespaces\.a\.{setting} must be set"):
        settings_with(top_level, **own)
    own = own | {setting: 0}
    policy = namespaces_of(settings_with(top_level, **own)).of("a:1")
    assert (policy.ttl_ms(0, 0.9), policy.ttl_ms(90_000, 0.9)) == (0, 90_000)
    assert namespaces_of(settings_with(top_level, **own, ttl_jitter=0.1)).of("a:1").ttl_jitter == 0.1


def test_database_0_need_not_state_what_it_cannot() -> None:
    given = {"policy": "noeviction", "max_ttl_seconds": 60, "namespaces": {"@db0": {"colocate": True}}}
    assert namespaces_of(Settings.model_validate(given)).of("a").max_ttl_ms == 60_000


def test_a_journaled_namespace_that_inherits_regions_is_named(caplog: pytest.LogCaptureFixture) -> None:
    top_level = REGIONS | {"data_dir": "data"}
    log_inherited_regions(settings_with(top_level, share=0.1))
    log_inherited_regions(settings_with(top_level, journal="second", regions="copy"))
    assert not caplog.messages
    log_inherited_regions(settings_with(top_level, journal="second"))
    assert "namespace a inherits regions = 'copy'" in caplog.text


def test_a_maximum_shortens_an_inherited_default() -> None:
    settings = settings_with({"default_ttl_seconds": 60}, max_ttl_seconds=5)
    assert namespaces_of(settings).of("a:1").ttl_ms(0, 0) == 5_000


@pytest.mark.parametrize(
    ("top_level", "own", "setting"),
    [
        ({"max_ttl_seconds": 5}, {"default_ttl_seconds": 60}, "max_ttl_seconds"),
        ({"settle_seconds": 5}, {"consistency": "strict"}, "settle_seconds"),
        (REGIONS, {"consistency": "strict"}, "regions"),
        (REGIONS | {"data_dir": "data"}, {"journal": "write"}, "regions"),
    ],
)
def test_an_inherited_contradiction_is_refused(
    top_level: dict[str, Any], own: dict[str, Any], setting: str
) -> None:
    with pytest.raises(ValueError, match=rf"namespaces\.a\.{setting} = \S+ \(inherited from {setting}"):
        settings_with(top_level, **own)
    settings_with(top_level, **own, **{setting: "local" if setting == "regions" else 0})


@pytest.mark.parametrize("namespaces", [{}, {FOLLOWER_NAMESPACE: {"share": 0.1}}])
def test_checkpoints_of_followers_stay_in_their_region(namespaces: dict[str, Any]) -> None:
    settings = Settings.model_validate(REGIONS | {"namespaces": namespaces})
    assert mode_of(namespaces_of(settings), f"{FOLLOWER_NAMESPACE}:1") is RegionMode.LOCAL


def test_namespaces_share_the_settings_of_their_origin() -> None:
    given = {
        "a": {"stale_seconds": 1},
        "b": {"max_concurrent_loads": 3},
        "c": {"origin": "api"},
        "d": {"origin": "api", "max_concurrent_loads": 5},
        "e": {"origin": "files"},
    }
    namespaces = namespaces_of(Settings.model_validate({"max_concurrent_loads": 9, "namespaces": given}))
    found = [(each.origin, each.max_concurrent_loads) for each in map(namespaces.by_name.__getitem__, given)]
    assert found == [("", 9), ("b", 3), ("api", 5), ("api", 5), ("files", 0)]


@pytest.mark.parametrize(
    ("given", "error"),
    [
        ({name: {"origin": "x", "max_concurrent_loads": len(name)} for name in ("a", "bb")}, "got 1 and 2"),
        ({f"n{number}": {"max_concurrent_loads": 1} for number in range(33)}, "at most 32 origins"),
    ],
)
def test_unclear_origins_are_refused(given: dict[str, Any], error: str) -> None:
    with pytest.raises(ValueError, match=error):
        Settings.model_validate({"max_concurrent_loads": 9, "namespaces": given})


@pytest.mark.parametrize(
    ("top_level", "own", "days"),
    [
        ({}, {}, 1),
        ({"max_ttl_seconds": 600_000}, {"share": 0.1}, 1),
        ({"default_ttl_seconds": 0}, {}, 0),
        ({"default_ttl_seconds": 60}, {}, 0),
        ({}, {"default_ttl_seconds": 0}, 0),
        ({}, {"consistency": "strict"}, 0),
        ({}, {"journal": "second"}, 0),
        ({}, {"policy": "noeviction", "share": 0.1}, 0),
        ({"policy": "noeviction"}, {}, 0),
    ],
)
def test_loaded_values_get_a_day_unless_a_setting_says_otherwise_also_in_a_worker(
    top_level: dict[str, Any], own: dict[str, Any], days: int
) -> None:
    settings = settings_with(top_level | {"data_dir": "data"}, **own)
    of_worker = Settings.model_validate_json(settings.model_dump_json(exclude_unset=True))
    for each in (settings, of_worker):
        assert namespaces_of(each).of("a:1").loaded_ttl_ms == days * 86_400_000
