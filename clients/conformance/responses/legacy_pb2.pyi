from google.protobuf.internal import containers as _containers
from google.protobuf.internal import python_message as _python_message
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor
REMARK_FIELD_NUMBER: _ClassVar[int]
remark: _descriptor.FieldDescriptor

class Legacy(_message.Message):
    __slots__ = ("id", "part", "numbers")
    Extensions: _python_message._ExtensionDict
    class Part(_message.Message):
        __slots__ = ("note", "counts")
        class CountsEntry(_message.Message):
            __slots__ = ("key", "value")
            KEY_FIELD_NUMBER: _ClassVar[int]
            VALUE_FIELD_NUMBER: _ClassVar[int]
            key: str
            value: int
            def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
        NOTE_FIELD_NUMBER: _ClassVar[int]
        COUNTS_FIELD_NUMBER: _ClassVar[int]
        note: str
        counts: _containers.ScalarMap[str, int]
        def __init__(self, note: _Optional[str] = ..., counts: _Optional[_Mapping[str, int]] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    NUMBERS_FIELD_NUMBER: _ClassVar[int]
    id: int
    part: Legacy.Part
    numbers: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, id: _Optional[int] = ..., part: _Optional[_Union[Legacy.Part, _Mapping]] = ..., numbers: _Optional[_Iterable[int]] = ...) -> None: ...
