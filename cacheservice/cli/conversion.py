"""Spares short commands the import of Pydantic, with which Typer converts the value of every parameter.

That import is a quarter of such a command's time, and most values need no conversion: they are text, or a
default. Typer still converts and checks all others, such as a number, a path or a choice.
"""

import inspect
from functools import partial
from types import UnionType
from typing import Annotated, Any, get_args, get_origin

from typer.core import TyperCommand


class Command(TyperCommand):
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        skip_needless_conversions(self, ctx)
        return super().parse_args(ctx, args)


def skip_needless_conversions(command: Any, context: Any) -> None:
    """Prepares the parameters of a command or a group, including those that Typer adds, such as --help."""
    declared = inspect.signature(command.callback, eval_str=True).parameters
    for parameter in command.get_params(context):
        annotation = declared[parameter.name].annotation if parameter.name in declared else None
        parameter.process_value = partial(_process, parameter, annotation)


def _process(parameter: Any, annotation: Any, context: Any, value: Any) -> Any:
    kind, info = get_args(annotation) if get_origin(annotation) is Annotated else (annotation, None)
    by_typer = partial(type(parameter).process_value, parameter, context, value)
    if _needs_typer(parameter, kind, info, value):
        return by_typer()
    if value is not None and _has_any(info, "parser"):
        try:
            value = info.parser(value)
        except ValueError:
            return by_typer()  # It words the error.
    return value if parameter.callback is None else parameter.callback(context, parameter, value)


def _needs_typer(parameter: Any, kind: Any, info: Any, value: Any) -> bool:
    if value is None:
        return bool(parameter.required)
    if parameter.multiple or _has_any(info, "min_length", "max_length", "pattern"):
        return True
    if _has_any(info, "parser"):
        return _has_any(info, "min", "max", "gt", "lt")
    return type(value) not in (get_args(kind) if get_origin(kind) is UnionType else (kind,))


def _has_any(info: Any, *options: str) -> bool:
    return any(getattr(info, name, None) is not None for name in options)
