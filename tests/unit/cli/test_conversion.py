"""A parameter has the same value or error, whether or not its conversion by Typer is skipped."""

from typing import Any

import pytest
import typer

from cacheservice.cli.conversion import skip_needless_conversions
from cacheservice.cli.main import Commands

TEXTS = ["", "0", "-1", "90", "5m", "2MiB", "1e99", "user:*", " ä ", "\udcff"]


def outcome(parameter: Any, context: typer.Context, value: object) -> object:
    try:
        result = parameter.process_value(context, value)
    except typer.BadParameter as error:
        return type(error), error.message
    return type(result), result


@pytest.mark.slow
@pytest.mark.parametrize("name", list(Commands()))
def test_values_and_errors_are_those_of_typer(name: str) -> None:
    plain, prepared = Commands()[name], Commands()[name]
    context = typer.Context(prepared)
    skip_needless_conversions(prepared, context)
    for before, after in zip(plain.params, prepared.params, strict=True):
        given = [[text] for text in TEXTS] if before.multiple or before.nargs != 1 else TEXTS
        for value in (before.default, *given):
            assert outcome(after, context, value) == outcome(before, context, value), (before.name, value)
