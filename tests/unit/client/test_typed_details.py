"""Typed values keep their time zones, and which of their fields were set."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from random import Random
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, ConfigDict, Field

from cacheservice import MsgspecCodec, PydanticCodec
from cacheservice.client.values.typed import codec_for_result
from cacheservice.client.values.values import Reading, Values

BERLIN = ZoneInfo("Europe/Berlin")
ZONES = [None, UTC, timezone(timedelta(hours=2)), BERLIN, ZoneInfo("America/New_York")]


@dataclass(frozen=True, slots=True)
class Meeting:
    start: datetime


class Span(NamedTuple):
    start: datetime
    end: datetime | None


class Calendar(BaseModel):
    model_config = ConfigDict(frozen=True)
    language: str = "en"
    serial: int = Field(default_factory=Random(0).random().__hash__)
    meetings: list[Meeting] = []
    spans: dict[int, Span] = {}
    shared: tuple["Calendar", ...] = ()  # noqa: UP037 (a quoted name is what is tested)


class OwnZone(tzinfo):
    def utcoffset(self, moment):
        return moment and timedelta(hours=moment.month % 2)


def moment(random):
    """On these days, the clocks of Berlin skip and repeat the hour from 2 o'clock."""
    month, day = random.choice([(3, 28), (10, 31)])
    zone = random.choice(ZONES)
    return datetime(2027, month, day, random.randrange(1, 4), 30, tzinfo=zone, fold=random.randrange(2))


def calendar(random, depth=2):
    some = range(random.randrange(3))
    fields = {
        "language": random.choice(["en", "de"]),
        "meetings": [Meeting(moment(random)) for _ in some],
        "spans": {7 - each: Span(moment(random), None) for each in some},
        "shared": tuple(calendar(random, depth - 1) for _ in some if depth),
    }
    return Calendar(**{name: value for name, value in fields.items() if random.randrange(3)})


def observed(value):
    times = [each.start for each in [*value.meetings, *value.spans.values()]]
    later = [(each.isoformat(), (each + timedelta(days=7)).isoformat()) for each in times]
    return later, value.model_fields_set, value.serial, [observed(each) for each in value.shared]


@pytest.mark.parametrize("seed", range(40))
def test_a_value_behaves_as_the_one_that_was_written(seed):
    random, codec = Random(seed), PydanticCodec(list[Calendar])
    written = [calendar(random) for _ in range(3)]
    data = codec.encode(written)
    for _ in range(2):
        assert list(map(observed, codec.decode(data))) == list(map(observed, written))
    assert json.loads(data)["value"] == json.loads(PydanticCodec(list[Calendar], False).encode(written))


@pytest.mark.parametrize(
    "written", [datetime(2027, 3, 25, 9, tzinfo=BERLIN), datetime.min.replace(tzinfo=ZoneInfo("Etc/GMT-5"))]
)
def test_a_time_alone_keeps_its_zone(written):
    codec = PydanticCodec(type(written))
    assert codec.decode(codec.encode(written)).tzinfo is written.tzinfo


@pytest.mark.parametrize(
    ("kind", "written"),
    [
        (Meeting, Meeting(datetime(2027, 3, 25, 9, tzinfo=OwnZone()))),
        (time, time(9, tzinfo=BERLIN)),
        (set[datetime], {datetime(2027, 3, 25, 9, tzinfo=BERLIN)}),
        (dict[datetime, int], {datetime(2027, 3, 25, 9, tzinfo=BERLIN): 1}),
    ],
)
def test_a_zone_that_cannot_be_kept_is_refused(kind, written):
    with pytest.raises(ValueError, match="would lose its time zone"):
        PydanticCodec(kind).encode(written)


def test_a_result_is_not_cached_as_messagepack_without_its_zone():
    codec = codec_for_result(Meeting, MsgspecCodec())
    meeting = Meeting(datetime(2027, 3, 25, 9, tzinfo=UTC))
    assert codec.decode(codec.encode(meeting)) == meeting
    with pytest.raises(ValueError, match=r"value\.start would lose its time zone"):
        codec.encode(Meeting(meeting.start.astimezone(BERLIN)))


def test_a_value_without_details_is_read_but_loaded_again():
    values = Values(PydanticCodec(Meeting), None)
    stored = b'{"schema":"460c5c4ca168d7b1","value":{"start":"2027-03-25T09:00:00+01:00"}}'
    assert values.read("k", stored, None) == Meeting(datetime(2027, 3, 25, 9, tzinfo=BERLIN))
    assert values.read("k", stored, None, Reading.LOADED) is None


def test_only_a_type_that_can_have_details_is_stored_with_them():
    class Overrides(BaseModel):
        language: str = "en"

    class User(BaseModel):
        name: str

    assert "details" in json.loads(PydanticCodec(Overrides).encode(Overrides(language="de")))
    assert list(json.loads(PydanticCodec(User).encode(User(name="Ada")))) == ["schema", "value"]
