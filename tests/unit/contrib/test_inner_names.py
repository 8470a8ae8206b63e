"""What the adapters use of the client changes only on purpose, and the client knows no adapter."""

import ast
from collections import defaultdict
from pathlib import Path

from cacheservice import client

PACKAGE = Path(client.__file__).parents[1]


def nodes_in(folder):
    for path in (PACKAGE / folder).rglob("*.py"):
        yield from ast.walk(ast.parse(path.read_text()))


def test_the_adapters_import_only_the_listed_inner_names_of_the_client():
    used = defaultdict(set)
    for node in nodes_in("contrib"):
        if isinstance(node, ast.Import):
            assert not [each.name for each in node.names if each.name.startswith("cacheservice.client")]
        elif isinstance(node, ast.ImportFrom) and node.module.startswith("cacheservice.client"):
            used[node.module] |= {each.name for each in node.names} - {*client.__all__}
    lines = [f"{module}: {' '.join(sorted(names))}" for module, names in sorted(used.items()) if names]
    assert lines == Path(__file__).with_name("inner_names.txt").read_text().splitlines()


def test_the_client_loads_no_adapter_by_its_name():
    """The import contracts cannot see such an import."""
    calls = [ast.unparse(node) for node in nodes_in("client") if isinstance(node, ast.Call)]
    late = [call for call in calls if call.startswith(("import_module(", "importlib.", "__import__("))]
    assert late == ["import_module(f'{__name__}.{module}')"]
