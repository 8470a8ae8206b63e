"""The rules of the three proto packages, by which a node can parse a public request as the driver's."""

import re
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

from google.protobuf.descriptor_pb2 import DescriptorProto

from cacheservice.server.ports import services
from tests.stubs import FILES
from tests.unit.server.probes import EXTENDED, METHODS

PROTO = Path(__file__).resolve().parents[2] / "proto"
FIRST_OWN = 100
"""Where an extending type begins to number its own fields, so that the public one can grow."""


def types_in(file: Any) -> list[Any]:
    return [*file.message_types_by_name.values(), *file.enum_types_by_name.values()]


def members(kind: Any) -> list[Any]:
    return list(kind.fields if hasattr(kind, "fields") else kind.values)


def shape(member: Any) -> tuple[object, ...]:
    """Returns all that decides how a field or an enum's value is read."""
    if not hasattr(member, "message_type"):
        return member.name, member.number
    names = [each and each.name for each in (member.message_type, member.enum_type, member.containing_oneof)]
    return member.name, member.number, member.type, member.has_presence, member.default_value, *names


PUBLIC_FILES = [file for file in FILES if file.package == "cacheservice.v1"]
PUBLIC = {kind.name: kind for file in PUBLIC_FILES for kind in types_in(file)}
INNER = [kind for file in FILES if file not in PUBLIC_FILES for kind in types_in(file)]
EXTENDING = [kind for kind in INNER if kind.name in PUBLIC]


def test_an_extending_type_has_exactly_the_public_fields_below_its_own() -> None:
    assert EXTENDING
    for kind in EXTENDING:
        shared = [shape(each) for each in members(kind) if each.number < FIRST_OWN]
        assert shared == [shape(each) for each in members(PUBLIC[kind.name])], kind.full_name


def test_both_rpcs_of_one_name_have_one_handler_and_matching_types() -> None:
    methods = services.service_methods({name: MagicMock() for name in services.SHARED_SERVICERS})
    served = {path.rpartition(".")[2]: method for path, method in methods.items()}
    for public, driver in EXTENDED.items():
        assert served[public] is served[driver]
        one, other = METHODS[public], METHODS[driver]
        assert (one.input_type.name, one.output_type.name) == (other.input_type.name, other.output_type.name)
        assert one.server_streaming == other.server_streaming
        assert (one.input_type, one.output_type) != (other.input_type, other.output_type), "it adds nothing"


def reserved(kind: Any) -> set[int]:
    if not hasattr(kind, "fields"):
        return set()
    kind.CopyToProto(message := DescriptorProto())
    return {number for each in message.reserved_range for number in range(each.start, each.end)}


def test_numbers_are_dense() -> None:
    for kind in (*PUBLIC.values(), *INNER):
        numbers = {each.number for each in members(kind)}
        numbers |= reserved(kind)
        starts = {0, 1, FIRST_OWN} if kind in INNER else {0, 1}
        assert all(number - 1 in numbers for number in numbers - starts), kind.full_name


def test_the_public_package_is_small_stands_alone_and_counts_seconds() -> None:
    for file in PUBLIC_FILES:
        if file.name.endswith("/options.proto"):  # Users' own proto files import it.
            assert [each.name for each in file.dependencies] == ["google/protobuf/descriptor.proto"]
        else:
            assert {each.package for each in file.dependencies} <= {"cacheservice.v1", "google.rpc"}
        assert not re.findall(r"\w+_ms = ", (PROTO / file.name).read_text())
    cache = PUBLIC["GetRequest"].file
    assert [each.package for each in cache.dependencies] == ["google.rpc"]
    assert sum(len(kind.fields) for kind in cache.message_types_by_name.values()) <= 160


def test_public_comments_name_no_hidden_field() -> None:
    hidden = {each.name for kind in EXTENDING for each in members(kind) if "_" in each.name}
    hidden -= {each.name for kind in PUBLIC.values() for each in members(kind)}
    for file in PUBLIC_FILES:
        assert not hidden & set(re.findall(r'[\w"]+', (PROTO / file.name).read_text())), file.name


def test_only_repeated_public_fields_lack_a_comment() -> None:
    for file in FILES:
        text = (PROTO / file.name).read_text()
        for name, body in re.findall(r"^(?:message|enum) (\w+) (\{\n.*?)^\}", text, re.M | re.S):
            for number in re.findall(r"^(?! *//).*\n(?=.* = (\d+);$)", body, re.M):
                assert name in PUBLIC, name
                assert int(number) < FIRST_OWN, name
