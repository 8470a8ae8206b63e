"""The vectors of shapes: one message, and what later releases may do to it."""

from typing import Any

from google.protobuf import text_format
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool

from cacheservice.contrib.grpc.shapes import mark_of, shape_of

FIRST = """
name: "shop.proto" package: "shop" syntax: "proto3"
message_type {
  name: "Product"
  field { name: "name" number: 1 type: TYPE_STRING }
  field { name: "parts" number: 2 type: TYPE_MESSAGE type_name: ".shop.Product" label: LABEL_REPEATED }
  field { name: "by" number: 10 type: TYPE_MESSAGE type_name: ".shop.Product.ByEntry" label: LABEL_REPEATED }
  field { name: "cents" number: 4 type: TYPE_INT64 oneof_index: 0 }
  field { name: "gift" number: 3 type: TYPE_MESSAGE type_name: ".shop.Empty" oneof_index: 0 }
  oneof_decl { name: "price" }
  nested_type {
    name: "ByEntry" options { map_entry: true }
    field { name: "key" number: 1 type: TYPE_SINT32 }
    field { name: "value" number: 2 type: TYPE_MESSAGE type_name: ".shop.Seller" }
  }
}
message_type {
  name: "Seller"
  field { name: "best" number: 1 type: TYPE_MESSAGE type_name: ".shop.Product" }
  field { name: "plan" number: 2 type: TYPE_ENUM type_name: ".shop.Plan" }
  field { name: "is_open" number: 3 type: TYPE_BOOL }
}
message_type { name: "Empty" }
enum_type { name: "Plan" value { name: "FREE" number: 0 } value { name: "PRO" number: 2 } }
"""
_EDITION = 'syntax: "editions" edition: EDITION_2023'
CHANGES = {
    "a new field": (
        "type: TYPE_STRING }",
        'type: TYPE_STRING } field { name: "a" number: 5 type: TYPE_BOOL }',
    ),
    "a first field": ('name: "Empty"', 'name: "Empty" field { name: "a" number: 1 type: TYPE_BOOL }'),
    "a nested field is removed": ('field { name: "is_open" number: 3 type: TYPE_BOOL }', ""),
    "another name": ('"cents"', '"euros"'),
    "another number": ("number: 10", "number: 11"),
    "another type": ("TYPE_INT64", "TYPE_SINT64"),
    "another key": ("TYPE_SINT32", "TYPE_STRING"),
    "a list": ("TYPE_BOOL", "TYPE_BOOL label: LABEL_REPEATED"),
    "optional": ("TYPE_BOOL }", 'TYPE_BOOL proto3_optional: true oneof_index: 0 } oneof_decl { name: "_a" }'),
    "out of a oneof": ('Empty" oneof_index: 0', 'Empty"'),
    "a new enum value": ("number: 2 } }", 'number: 2 } value { name: "OLD" number: -1 } }'),
    "an alias": (
        "number: 2 } }",
        'number: 2 } value { name: "PAID" number: 2 } options { allow_alias: true } }',
    ),
    "proto2": ("proto3", "proto2"),
    "groups": ('syntax: "proto3"', f"{_EDITION} options {{ features {{ message_encoding: DELIMITED }} }}"),
}
"""Each replaces a text in FIRST, and gives a shape of its own."""
NO_CHANGES = {
    "another file": ("shop.proto", "store.proto"),
    "an option": ("TYPE_BOOL", "TYPE_BOOL options { deprecated: true }"),
    "another message": ("enum_type", 'message_type { name: "Order" } enum_type'),
    "an edition": ('syntax: "proto3"', f"{_EDITION} options {{ features {{ field_presence: IMPLICIT }} }}"),
}


def shape_vectors() -> list[dict[str, Any]]:
    vectors = []
    for change, (old, new) in {"none": ("", ""), **CHANGES, **NO_CHANGES}.items():
        assert old in FIRST
        file = text_format.Parse(FIRST.replace(old, new), FileDescriptorProto()).SerializeToString()
        message = DescriptorPool().AddSerializedFile(file).message_types_by_name["Product"]
        shape, mark = shape_of(message), mark_of(message).hex()
        vectors.append({"change": change, "file": file.hex(), "shape": shape, "mark": mark})
    return vectors
