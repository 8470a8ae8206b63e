"""Many values and members are converted as each would be alone."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice import PickleCodec
from cacheservice.client.collections.collection import Members
from cacheservice.client.values.values import COMPRESSED, UNCHANGED, Values
from cacheservice.errors import InvalidArgument

STARTS = st.sampled_from([b"", b"\xc1", b"\xc1CR", b"\xc1CS", b"\xff", COMPRESSED, UNCHANGED, bytes(100)])


@given(
    st.lists(st.builds(bytes.__add__, STARTS, st.binary(max_size=3))),
    st.sampled_from([None, PickleCodec()]),
    st.sampled_from([None, 10]),
)
def test_values(given_values, codec, compress_above):
    values = Values(codec, compress_above)
    encoded = values.encode_all(["k"] * len(given_values), given_values)
    assert encoded == [values.encode("k", each) for each in given_values]
    assert values.decode_all("k", encoded) == given_values


def test_one_wrong_value_or_member_is_refused():
    with pytest.raises(TypeError, match="must be bytes, not str"):
        Values(None, None).encode_all("ab", [b"v", "v"])
    with pytest.raises(TypeError, match="must be str, not bytes"):
        Members("k", str).texts(["a", b"b"])
    with pytest.raises(InvalidArgument, match="UTF-8"):
        Members("k", str).texts(["a", "\ud800"])
