"""Base class of the data objects that are created for every request."""

from typing import Any

from mypy_extensions import mypyc_attr


@mypyc_attr(acyclic=True)
class Record:
    """Gives a plain class the equality and repr of a dataclass; subclasses set their fields in `__init__`.

    mypyc compiles a handwritten `__init__`, but not the one that a dataclass generates.
    A subclass that is never part of a cycle can be `acyclic` too, so that the garbage collector ignores it.
    """

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and fields_of(other) == fields_of(self)

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in fields_of(self).items())
        return f"{type(self).__name__}({fields})"


def fields_of(record: Any) -> dict[str, Any]:
    """Returns an object's attributes by name. Unlike `vars`, it also works on compiled classes."""
    return dict(record.__getstate__())
