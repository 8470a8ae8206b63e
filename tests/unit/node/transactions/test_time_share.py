from cacheservice.node.transactions.time_share import MAX_DEBT_MS, TimeShare


def test_transactions_get_four_fifths_of_the_time() -> None:
    share, used = TimeShare(), 0
    for now in range(5_000):
        if not share.wait_ms("key", now):
            share.record("key", now, now + 1)
            used += 1
    assert 4_000 <= used <= 4_050


def test_other_keys_go_before_the_slow_one() -> None:
    share = TimeShare()
    share.record("slow", 0, 100)
    share.record("slow", 100, 300)
    waiting = [[key for key in ("slow", "other") if share.wait_ms(key, now)] for now in (300, 370, 400)]
    assert waiting == [["slow", "other"], ["slow"], []]


def test_a_suspended_process_soon_continues() -> None:
    share = TimeShare()
    share.record("key", 0, 60_000)
    assert not share.wait_ms("key", 60_000 + MAX_DEBT_MS)
