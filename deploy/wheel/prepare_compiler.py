"""Gives the C compiler its flags, and mypyc its files, whenever a wheel is compiled; see pyproject.toml."""

from __future__ import annotations

import ast
import os
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

FLAGS = (
    # Compiled functions call each other directly, or are inlined, instead of going through a table.
    "-fvisibility=hidden",
    # For this warning, gcc searches half a million lines from the beginning, again and again, for minutes.
    "-Wno-misleading-indentation",
    *(("-fno-plt",) if sys.platform == "linux" else ()),
)


def can_be_compiled(path: Path) -> bool:
    """Whether the file has code and no coroutine. A package's re-exports count: mypyc needs their types.

    In a trial, a compiled coroutine continued after it had been cancelled (docs/design/batching.md).
    """
    tree = ast.parse(path.read_bytes())
    return len(tree.body) > 1 and not any(isinstance(node, ast.AsyncFunctionDef) for node in ast.walk(tree))


class PrepareCompiler(BuildHookInterface):
    def initialize(self, _version: str, _build_data: dict[str, Any]) -> None:
        # CFLAGS would take the place of Python's own flags; see findings/setuptools-cflags.sh.
        os.environ["CPPFLAGS"] = " ".join((*FLAGS, os.environ.get("CPPFLAGS", "")))
        root = Path(self.root)
        self.build_config.hook_config["mypyc"]["exclude"] += [
            f"/{path.relative_to(root).as_posix()}"
            for path in (root / "cacheservice").rglob("*.py")
            if not can_be_compiled(path)
        ]
