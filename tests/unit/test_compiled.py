"""The choice of compiled files, and faults of the compiler."""

import inspect
import sys
import tomllib
from pathlib import Path

from cacheservice.node.counters import format_integer
from cacheservice.node.node import Node
from cacheservice.resp.protocol import encode

ROOT = Path(__file__).resolve().parents[2]


def test_the_places_that_are_compiled_or_left_out_exist() -> None:
    wheel = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    places = wheel["hooks"]["custom"]["include"] + wheel["hooks"]["custom"]["exclude"]
    assert [place for place in places if not (ROOT / place.lstrip("/")).exists()] == []


def test_coroutines_are_not_compiled() -> None:
    assert inspect.getfile(Node).endswith(".py")


def test_formatting_leaks_no_large_integer() -> None:
    number = int("9" * 19)
    references = sys.getrefcount(number)
    assert encode(number, 2) == b":" + format_integer(number) + b"\r\n"
    assert sys.getrefcount(number) == references
