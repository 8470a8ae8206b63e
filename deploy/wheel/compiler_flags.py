"""Gives the C compiler its flags whenever a wheel is compiled; see the hooks in pyproject.toml."""

from __future__ import annotations

import os
import sys
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

FLAGS = (
    # Compiled functions call each other directly, or are inlined, instead of going through a table.
    "-fvisibility=hidden",
    # For this warning, gcc searches half a million lines from the beginning, again and again, for minutes.
    "-Wno-misleading-indentation",
    *(("-fno-plt",) if sys.platform == "linux" else ()),
)


class CompilerFlags(BuildHookInterface):
    def initialize(self, _version: str, _build_data: dict[str, Any]) -> None:
        # CFLAGS would take the place of Python's own flags; see findings/setuptools-cflags.sh.
        os.environ["CPPFLAGS"] = " ".join((*FLAGS, os.environ.get("CPPFLAGS", "")))
