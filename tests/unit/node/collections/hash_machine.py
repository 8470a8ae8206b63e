"""A state machine that compares a packed hash with a model."""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from cacheservice.errors import CounterOverflow, NotACounter
from cacheservice.node.collections.checks import check
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.hashes import NEVER, PackedHash
from cacheservice.node.collections.strings import BULK_LOOKUP_THRESHOLD
from tests.unit.node.collections.edits import expiring, made
from tests.unit.node.collections.in_redis import RedisHash
from tests.unit.node.collections.naive import NaiveHash

FIELDS = st.one_of(
    st.sampled_from([text.encode() for text in ("a", "b", "aa", "ключ", "🔑")]),
    st.integers(0, 2 * BULK_LOOKUP_THRESHOLD).map(lambda number: b"%d" % number),
)
NUMBERS = st.sampled_from([b"7", b"-12", b"%d" % (2**63 - 1), b"%d" % -(2**63), b"%d" % 2**63])
VALUES = st.one_of(NUMBERS, st.just(b""), st.binary(max_size=4).map(lambda value: b"v" + value))
TIMES = st.integers(0, 40)
HEAD = b"what lies before it"


class HashMachine(RuleBasedStateMachine):
    """A packed hash beside another one, which gets the same operations."""

    other: NaiveHash | RedisHash

    def __init__(self) -> None:
        super().__init__()
        self.value = b""
        self.now = 0
        self.make_other()

    def make_other(self) -> None:
        self.other = NaiveHash()

    @rule(values=st.dictionaries(FIELDS, VALUES, max_size=4), if_absent=st.booleans())
    def set(self, values: dict[bytes, bytes], if_absent: bool, expires: int = NEVER) -> None:
        written = self.held.set(expiring(values, expires), if_absent=if_absent)
        self.write(written, self.other.set(values, if_absent, expires))

    @rule(first=st.integers(0, BULK_LOOKUP_THRESHOLD), value=VALUES)
    def set_many(self, first: int, value: bytes) -> None:
        self.set(
            {b"%d" % number: value for number in range(first, first + BULK_LOOKUP_THRESHOLD)}, if_absent=False
        )

    @precondition(lambda self: isinstance(self.other, NaiveHash))
    @rule(values=st.dictionaries(FIELDS, VALUES, max_size=4), if_absent=st.booleans(), expires=TIMES)
    def set_for_a_time(self, values: dict[bytes, bytes], if_absent: bool, expires: int) -> None:
        self.set(values, if_absent, expires)

    @rule(ms=st.integers(0, 5))
    def wait(self, ms: int) -> None:
        self.now += ms
        self.other.now = self.now

    @rule(field=FIELDS, delta=st.one_of(st.integers(-5, 5), st.integers(-(2**63), 2**63 - 1)))
    def increment(self, field: bytes, delta: int) -> None:
        expected = self.other.increment(field, delta)
        if expected is None:
            with pytest.raises((NotACounter, CounterOverflow)):
                self.held.increment({field: delta})
        else:
            edit, sums = self.held.increment({field: delta})
            self.write((edit, sums[0]), expected)

    @rule(fields=st.lists(FIELDS, max_size=4))
    def remove(self, fields: list[bytes]) -> None:
        self.write(self.held.remove(fields), self.other.remove(fields))

    @rule(fields=st.lists(FIELDS, max_size=4))
    def get(self, fields: list[bytes]) -> None:
        found = self.held.get(fields)
        assert [found[field][0] if field in found else None for field in fields] == self.other.get(fields)
        if isinstance(self.other, NaiveHash):
            times = [found[field][1] if field in found else None for field in fields]
            assert times == self.other.expires_of(fields)

    @invariant()
    def both_hold_the_same(self) -> None:
        items = self.held.items()
        fields = [field for field, _ in items]
        assert fields == sorted(fields)
        assert {field: value for field, (value, _) in items} == self.other.items()
        assert dict(items) == self.held.get(fields)
        assert self.held.size == len(fields)

    @property
    def held(self) -> PackedHash:
        """Each time from another place, as within a packed entry."""
        return PackedHash(HEAD + self.value, len(HEAD), now=self.now)

    def write(self, written: tuple[Edit | None, int], expected: int) -> None:
        edit, answer = written
        assert answer == expected
        value = made(edit, self.value, len(HEAD))
        assert (edit is None) is (value == self.value)
        if edit is not None:
            self.value = value
            self.check_value()

    def check_value(self) -> None:
        """It depends on the fields alone, and has none that had expired when it was written."""
        if self.value:
            check(self.value)
        if isinstance(self.other, NaiveHash):
            anew, fields = b"", self.other.fields
            for time in {expires for _, expires in fields.values()}:
                values = {field: value for field, (value, expires) in fields.items() if expires == time}
                anew = made(PackedHash(anew, now=self.now).set(expiring(values, time))[0], anew)
            assert anew == self.without_leftovers()

    def without_leftovers(self) -> bytes:
        """Returns the value without the expired fields that a write may leave: none, in a packed hash."""
        return self.value
