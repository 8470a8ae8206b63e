"""What the fuzzer starts from, and what it has found."""

import pytest

from tests.fuzz.targets import TARGETS

FINDS: dict[str, list[bytes]] = {
    # A tag, and a length, in more bytes than protobuf allows.
    "fields": [b"\0\x92\x80\x80\x80\x80\0\x14" + bytes(20), b"\0\x12\x94\x80\x80\x80\x80\0" + bytes(20)],
}


@pytest.mark.parametrize("target", TARGETS)
def test_no_input_breaks_anything(target: str) -> None:
    feed, seeds = TARGETS[target]
    for data in [b"", *seeds(), *FINDS.get(target, ())]:
        feed(data)
