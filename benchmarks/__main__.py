"""Runs a benchmark by its name: `python -m benchmarks NAME [ARGUMENTS]`. Without a name, lists them."""

import ast
import os
import sys
from pathlib import Path

BENCHMARKS = {
    "store": "churn hit_ratio memory policies speed",
    "features": "features",
    "client": "adapters builds grpc_responses near_cache spring",
    "cluster": "abuse capacity density failover fleet follow moving production tail tenants",
    "demos": "restart storms",
}
"""By folder. The other modules in these folders, and those in `harness`, are their parts."""
MODULES = {
    name: f"benchmarks.{folder}.{name}" for folder, names in BENCHMARKS.items() for name in names.split()
}


def summary(name: str) -> str:
    """Returns the first sentence of the benchmark's docstring, without importing its dependencies."""
    source = Path(__file__).parents[1].joinpath(MODULES[name].replace(".", "/") + ".py").read_text()
    paragraph = (ast.get_docstring(ast.parse(source)) or "").partition("\n\n")[0]
    return " ".join(paragraph.split()).partition(": `python")[0].rstrip(".:")


def main() -> None:
    name, *arguments = sys.argv[1:] or [""]
    if name in MODULES:
        os.execv(sys.executable, [sys.executable, "-m", MODULES[name], *arguments])
    for folder, names in BENCHMARKS.items():
        print(f"{folder}/")
        for each in names.split():
            print(f"  {each:20}{summary(each)}")
    sys.exit(f"there is no benchmark {name!r}" if name else 0)


if __name__ == "__main__":
    main()
