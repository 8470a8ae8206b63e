"""A client warns once when a namespace keeps caching nothing. clients/conformance has its reports."""

import pytest

from cacheservice.client.loading import uncached
from cacheservice.client.loading.uncached import OTHERS, WARN_AFTER, Reason, Streaks
from cacheservice.driver.v1.driver_pb2 import UncachedReason


def add(streaks, calls, key="shop:1", reason=Reason.TRANSACTION):
    for _ in range(calls):
        streaks.add(key, reason, "it has written")


@pytest.mark.parametrize("reason", [each for each in Reason if each is not Reason.DECLINED])
def test_a_streak_is_logged_once_with_its_namespace_and_reason(reason, caplog):
    add(streaks := Streaks(), WARN_AFTER - 1, reason=reason)
    assert not caplog.records
    add(streaks, 3 * WARN_AFTER, reason=reason)
    [record] = caplog.records
    assert f"'shop' have cached nothing ({reason.name.lower()})" in record.getMessage()


def test_only_a_value_in_the_same_namespace_ends_a_streak(caplog):
    streaks = Streaks()
    for key in ("shop:2", "blog:1"):
        add(streaks, WARN_AFTER - 1)
        streaks.stored(key)
    assert not caplog.records
    add(streaks, 1)
    assert len(caplog.records) == 1


def test_what_the_application_declines_is_not_logged(caplog):
    add(Streaks(), 2 * WARN_AFTER, reason=Reason.DECLINED)
    assert not caplog.records


def test_namespaces_beyond_the_limit_are_counted_together(monkeypatch):
    monkeypatch.setattr(uncached, "MAX_NAMESPACES", 2)
    streaks = Streaks()
    assert [streaks.add(f"{name}:1", Reason.CLOSURE, "") for name in "abcda"] == [
        "a",
        "b",
        OTHERS,
        OTHERS,
        "a",
    ]


def test_the_reasons_are_those_of_the_protocol():
    assert {f"UNCACHED_REASON_{each.name}" for each in Reason} == set(UncachedReason.keys()[1:])
