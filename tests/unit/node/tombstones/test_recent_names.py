from cacheservice.node.tombstones.recent_names import RecentNames


def test_names_are_told_apart_and_last_for_at_least_a_period() -> None:
    charges: list[int] = []
    names, added = RecentNames(100, charges.append), [f"page:{number}" for number in range(5_000)]
    for name in added:
        names.add(name, 99)
    names.add("later", 199)
    assert all(map(names.may_have, added))
    assert not any(names.may_have(f"{name}x") for name in added)
    assert sum(charges) == 4 * 5_001
    names.expire(200)
    assert sum(charges) == 4
    assert not any(map(names.may_have, added))
    assert names.may_have("later")
