"""The demonstration of a stampede, made small: it counts what an origin is asked when a key expires."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.demos.stampede_run import VARIANTS, Load, Variant, run

LOAD = Load(rate=1_000.0, processes=2, seconds=4.0, ttl=1.5)
IN_CI = ("leases",)


@pytest.mark.parametrize(
    "variant",
    [pytest.param(each, marks=() if each.name in IN_CI else pytest.mark.soak) for each in VARIANTS],
    ids=lambda variant: variant.name,
)
async def test_only_naive_readers_ask_the_origin_more_than_once_for_an_expiry(
    variant: Variant, tmp_path: Path
) -> None:
    result = await run(variant, LOAD, tmp_path)

    assert result.reads == LOAD.rate * LOAD.seconds
    assert not result.failed
    by_expiry = result.by_expiry(LOAD.ttl)
    assert (len(by_expiry) > 1) is variant.expires
    if variant.is_naive:
        assert max(by_expiry) > 1
    elif variant.early_refresh:
        # The longer a load has taken, the earlier the next begins: at once, if the machine has held it up.
        assert max(by_expiry) <= 3
    else:
        assert max(by_expiry) == 1
