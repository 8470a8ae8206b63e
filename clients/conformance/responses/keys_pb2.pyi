from clients.conformance.responses import legacy_pb2 as _legacy_pb2
from google.protobuf import any_pb2 as _any_pb2
from google.protobuf import struct_pb2 as _struct_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Named(_message.Message):
    __slots__ = ("id", "locale")
    ID_FIELD_NUMBER: _ClassVar[int]
    LOCALE_FIELD_NUMBER: _ClassVar[int]
    id: str
    locale: str
    def __init__(self, id: _Optional[str] = ..., locale: _Optional[str] = ...) -> None: ...

class Scalars(_message.Message):
    __slots__ = ("number", "unsigned", "small", "flag", "data", "plan", "real", "single", "page")
    class Plan(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        PLAN_FREE: _ClassVar[Scalars.Plan]
        PLAN_PRO: _ClassVar[Scalars.Plan]
    PLAN_FREE: Scalars.Plan
    PLAN_PRO: Scalars.Plan
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    UNSIGNED_FIELD_NUMBER: _ClassVar[int]
    SMALL_FIELD_NUMBER: _ClassVar[int]
    FLAG_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    REAL_FIELD_NUMBER: _ClassVar[int]
    SINGLE_FIELD_NUMBER: _ClassVar[int]
    PAGE_FIELD_NUMBER: _ClassVar[int]
    number: int
    unsigned: int
    small: int
    flag: bool
    data: bytes
    plan: Scalars.Plan
    real: float
    single: float
    page: int
    def __init__(self, number: _Optional[int] = ..., unsigned: _Optional[int] = ..., small: _Optional[int] = ..., flag: _Optional[bool] = ..., data: _Optional[bytes] = ..., plan: _Optional[_Union[Scalars.Plan, str]] = ..., real: _Optional[float] = ..., single: _Optional[float] = ..., page: _Optional[int] = ...) -> None: ...

class Nested(_message.Message):
    __slots__ = ("header", "product")
    class Header(_message.Message):
        __slots__ = ("trace_id", "tenant")
        TRACE_ID_FIELD_NUMBER: _ClassVar[int]
        TENANT_FIELD_NUMBER: _ClassVar[int]
        trace_id: str
        tenant: str
        def __init__(self, trace_id: _Optional[str] = ..., tenant: _Optional[str] = ...) -> None: ...
    HEADER_FIELD_NUMBER: _ClassVar[int]
    PRODUCT_FIELD_NUMBER: _ClassVar[int]
    header: Nested.Header
    product: Named
    def __init__(self, header: _Optional[_Union[Nested.Header, _Mapping]] = ..., product: _Optional[_Union[Named, _Mapping]] = ...) -> None: ...

class Mixed(_message.Message):
    __slots__ = ("word", "count", "text", "names", "signed", "unsigned", "flags", "items", "numbers", "fields", "any", "real")
    class NamesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class SignedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: Named
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[Named, _Mapping]] = ...) -> None: ...
    class UnsignedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: bool
        def __init__(self, key: _Optional[int] = ..., value: _Optional[bool] = ...) -> None: ...
    class FlagsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: bool
        value: float
        def __init__(self, key: _Optional[bool] = ..., value: _Optional[float] = ...) -> None: ...
    WORD_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    SIGNED_FIELD_NUMBER: _ClassVar[int]
    UNSIGNED_FIELD_NUMBER: _ClassVar[int]
    FLAGS_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    NUMBERS_FIELD_NUMBER: _ClassVar[int]
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    ANY_FIELD_NUMBER: _ClassVar[int]
    REAL_FIELD_NUMBER: _ClassVar[int]
    word: str
    count: int
    text: str
    names: _containers.ScalarMap[str, str]
    signed: _containers.MessageMap[int, Named]
    unsigned: _containers.ScalarMap[int, bool]
    flags: _containers.ScalarMap[bool, float]
    items: _containers.RepeatedCompositeFieldContainer[Named]
    numbers: _containers.RepeatedScalarFieldContainer[int]
    fields: _struct_pb2.Struct
    any: _any_pb2.Any
    real: float
    def __init__(self, word: _Optional[str] = ..., count: _Optional[int] = ..., text: _Optional[str] = ..., names: _Optional[_Mapping[str, str]] = ..., signed: _Optional[_Mapping[int, Named]] = ..., unsigned: _Optional[_Mapping[int, bool]] = ..., flags: _Optional[_Mapping[bool, float]] = ..., items: _Optional[_Iterable[_Union[Named, _Mapping]]] = ..., numbers: _Optional[_Iterable[int]] = ..., fields: _Optional[_Union[_struct_pb2.Struct, _Mapping]] = ..., any: _Optional[_Union[_any_pb2.Any, _Mapping]] = ..., real: _Optional[float] = ...) -> None: ...
