"""Hatch's build hook for compiled wheels: compiles the files that pyproject.toml names with mypyc.

MYPYC_OPT_LEVEL=0 turns the C compiler's optimisations off, which take more than half of the time.
The build is not profile-guided. That would make a node 6 to 13 % faster, but no two builds alike.
"""

import ast
import os
import sys
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from mypyc.build import mypycify
from setuptools import Distribution, Extension
from setuptools.command.build_ext import build_ext

# Even in pip's isolated build, mypy reads installed packages. Without them, the same is compiled everywhere.
MYPY_FLAGS = ("--config-file=", "--follow-imports=skip", "--ignore-missing-imports", "--no-site-packages")
C_FLAGS = (
    # Compiled functions call each other directly, or are inlined, instead of going through a table.
    "-fvisibility=hidden",
    # For this warning, gcc searches a long file from the beginning, again and again.
    "-Wno-misleading-indentation",
    # These passes take a fifth of gcc's time, and find little in code that mostly calls the interpreter.
    *("-fno-expensive-optimizations", "-fno-gcse", "-fno-schedule-insns2", "-fno-tree-vectorize"),
    *(("-fno-plt",) if sys.platform == "linux" else ()),
)
COLD_FUNCTIONS = (
    *("CPy_AddTraceback", "CPy_AttributeError", "CPy_Raise", "CPy_TypeError", "CPy_TypeErrorTraceback"),
    *("CPyError_OutOfMemory", "CPyTagged_Add_", "CPyTagged_IsEq_", "CPyTagged_IsLt_", "CPyTagged_Multiply_"),
    "CPyTagged_Subtract_",
)
"""mypyc's functions for errors and for integers beyond 62 bits.

The C compiler moves the branches that call them out of each function. A node wakes with cold processor
caches, and then has fewer cache lines and pages to load. With CPyTagged_IncRef and CPyTagged_DecRef in the
list, gcc 12 also moves the usual path of many functions there.
"""
CORES = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()


def can_be_compiled(path: Path) -> bool:
    """Whether the file has code and no coroutine. A package's re-exports count: mypyc needs their types.

    In a trial, a compiled coroutine continued after it had been cancelled.
    """
    tree = ast.parse(path.read_bytes())
    return len(tree.body) > 1 and not any(isinstance(node, ast.AsyncFunctionDef) for node in ast.walk(tree))


def files_in(places: list[str]) -> set[Path]:
    """Returns the Python files in these files and folders, whose names begin at the project's root."""
    paths = [Path(place.lstrip("/")) for place in places]
    return {file for path in paths for file in (path.rglob("*.py") if path.is_dir() else [path])}


def join_by_package(sources: list[str]) -> list[str]:
    """Replaces the C files of each package's modules by one that includes them. Returns the largest first.

    Functions are then inlined within a package, and the megabyte of shared declarations is parsed less often.
    """
    units: dict[Path, list[Path]] = defaultdict(list)
    for source in map(Path, sorted(sources)):
        package, is_module, _ = source.name.rpartition("___")
        units[source.with_name(f"{package}.unit.c") if is_module else source].append(source)
    cold = "".join(f"__typeof__({name}) {name} __attribute__((cold));\n" for name in COLD_FUNCTIONS)
    head = f'#include "CPy.h"\n#ifdef __GNUC__\n{cold}#endif\n'
    for unit, parts in units.items():
        if unit not in parts:
            unit.write_text(head + "".join(f'#include "{part.name}"\n' for part in parts))
    sizes = {str(unit): sum(part.stat().st_size for part in parts) for unit, parts in units.items()}
    return sorted(sizes, key=sizes.__getitem__, reverse=True)


class ParallelBuild(build_ext):
    """Builds mypyc's library on all cores. setuptools compiles the files of an extension one by one."""

    def build_extensions(self) -> None:
        library, *modules = self.extensions
        with ThreadPoolExecutor(CORES) as pool:
            objects = [pool.submit(self._compile, unit, library) for unit in join_by_package(library.sources)]
            # Each of these is a few lines, which load the module from the library.
            loaders = pool.map(self.build_extension, modules)
            library.sources, library.extra_objects = [], [each.result() for each in objects]
            self.build_extension(library)
            list(loaders)

    def _compile(self, source: str, library: Extension) -> str:
        [compiled] = self.compiler.compile(
            [source],
            output_dir=self.build_temp,
            include_dirs=library.include_dirs,
            extra_postargs=[*library.extra_compile_args, *(C_FLAGS if os.name == "posix" else ())],
        )
        return compiled


class Compiler(BuildHookInterface):
    def initialize(self, _version: str, build_data: dict[str, Any]) -> None:
        self._scratch = TemporaryDirectory()
        scratch = Path(self._scratch.name)
        chosen = files_in(self.config["include"]) - files_in(self.config["exclude"])
        files = sorted(str(path) for path in chosen if can_be_compiled(path))
        # In a process of its own, so that mypy's half a gigabyte is free before the C compilers start.
        with ProcessPoolExecutor(1) as process:
            extensions = process.submit(
                mypycify,
                [*MYPY_FLAGS, f"--cache-dir={scratch / 'mypy'}", *files],
                multi_file=True,
                opt_level=os.environ.get("MYPYC_OPT_LEVEL", "2"),
                debug_level="0",
                target_dir=str(scratch / "c"),
            ).result()
        build = ParallelBuild(Distribution({"ext_modules": extensions}))
        build.build_temp, build.build_lib = str(scratch / "objects"), str(scratch / "lib")
        build.ensure_finalized()
        build.run()
        built = {path: os.path.relpath(path, build.build_lib) for path in build.get_outputs()}
        build_data["force_include"].update(built)
        build_data.update(infer_tag=True, pure_python=False)

    def finalize(self, _version: str, _build_data: dict[str, Any], _artifact_path: str) -> None:
        self._scratch.cleanup()
