from cacheservice.v1 import options_pb2 as _options_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Ask(_message.Message):
    __slots__ = ("id", "locale", "filters", "heeds")
    class FiltersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    LOCALE_FIELD_NUMBER: _ClassVar[int]
    FILTERS_FIELD_NUMBER: _ClassVar[int]
    HEEDS_FIELD_NUMBER: _ClassVar[int]
    id: str
    locale: str
    filters: _containers.ScalarMap[str, str]
    heeds: bool
    def __init__(self, id: _Optional[str] = ..., locale: _Optional[str] = ..., filters: _Optional[_Mapping[str, str]] = ..., heeds: _Optional[bool] = ...) -> None: ...

class Answer(_message.Message):
    __slots__ = ("text",)
    TEXT_FIELD_NUMBER: _ClassVar[int]
    text: str
    def __init__(self, text: _Optional[str] = ...) -> None: ...

class Ending(_message.Message):
    __slots__ = ("way", "text", "code", "details", "headers", "trailers")
    class Way(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        WAY_RETURN: _ClassVar[Ending.Way]
        WAY_ABORT: _ClassVar[Ending.Way]
        WAY_THROW: _ClassVar[Ending.Way]
    WAY_RETURN: Ending.Way
    WAY_ABORT: Ending.Way
    WAY_THROW: Ending.Way
    class HeadersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class TrailersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    WAY_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    TRAILERS_FIELD_NUMBER: _ClassVar[int]
    way: Ending.Way
    text: str
    code: int
    details: str
    headers: _containers.ScalarMap[str, str]
    trailers: _containers.ScalarMap[str, str]
    def __init__(self, way: _Optional[_Union[Ending.Way, str]] = ..., text: _Optional[str] = ..., code: _Optional[int] = ..., details: _Optional[str] = ..., headers: _Optional[_Mapping[str, str]] = ..., trailers: _Optional[_Mapping[str, str]] = ...) -> None: ...
