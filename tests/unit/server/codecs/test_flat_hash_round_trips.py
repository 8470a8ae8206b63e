"""A new field of a hash's messages fails here until flat messages carry it, or it is listed as left out."""

from collections.abc import Iterator
from typing import Any

from cacheservice.client.batching.operations import HashGet, HashSet
from cacheservice.driver.v1 import driver_pb2
from cacheservice.v1 import collections_pb2 as pb
from cacheservice.wire.flat import FlatRequest, hash_request, read_request


def unset_fields(message: Any, prefix: str = "") -> Iterator[str]:
    values = {field.name: value for field, value in message.ListFields()}
    for field in message.DESCRIPTOR.fields:
        if field.name not in values:
            yield prefix + field.name
        elif field.message_type is not None:
            value = values[field.name]
            yield from unset_fields(value if hasattr(value, "ListFields") else value[0], f"{field.name}.")


def received(request: FlatRequest) -> Any:
    read = read_request(request.serialize())
    assert read is not None
    return hash_request(read)


def test_a_flat_write_of_a_hash_carries_all_but_the_listed_fields() -> None:
    write = HashSet("k", {"name": b"value"}, lambda _, value: value, 2_000, True)
    write.expire(3, True)
    expected = pb.HashSetRequest(key="k", if_absent=True)
    expected.fields.add(name="name", value=b"value", ttl_seconds=2)
    expected.options.ttl_seconds, expected.options.renews = 3, True
    assert received(write) == expected
    left_out = ("tags", "if_version", "idempotency_key", "lease_token", "if_present", "attempt")
    assert set(unset_fields(expected)) == {f"options.{name}" for name in left_out}


def test_a_flat_read_of_a_hash_carries_all_but_the_listed_fields() -> None:
    expected = driver_pb2.HashGetRequest(key="k", names=["name"])
    assert received(HashGet("k", "name")) == expected
    assert set(unset_fields(expected)) == {"after", "limit", "for_copy", "in_loader"}
