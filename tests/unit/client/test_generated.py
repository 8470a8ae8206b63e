import pytest

from scripts.write_sync_client import FILE, source


@pytest.mark.slow
def test_the_blocking_methods_follow_the_async_ones() -> None:
    assert FILE.read_text() == source(), "run `make sync-client`"
