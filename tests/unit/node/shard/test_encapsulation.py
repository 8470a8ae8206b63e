"""The shard gives access to entries and to what is remembered about them, and to nothing else.

Only the shard and its parts assign to their fields. The layers above call methods.
"""

import ast
from random import Random

import pytest

from cacheservice.clock import ManualClock
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Store

OUTSIDE = ("node", "persistence", "server", "frontends", "resp")
INSIDE = ("node/shard", "node/collections", "node/loading", "node/memory", "node/tombstones")
"""The folders that define the shard and its parts."""
SHARED = {"Budgets", "Scheduler"}
"""The server makes and configures these, and lends them to the shard."""
LENT = {"scheduler", "clock", "budgets", "random", "node_id", "namespaces", "max_response_bytes"}
"""What the shard holds for its own use. Other parts get these as arguments."""
READERS = {
    # The wiring.
    "node/node.py": {"scheduler", "budgets", "random", "namespaces", "max_response_bytes"},
    # It wires three parts of its own, and its constructor would need fourteen arguments.
    "node/invalidation/coordination.py": {"budgets", "random", "namespaces"},
    # These execute on the shard, like the functions in node/shard.
    "node/rebalancing/colder.py": {"random", "namespaces"},
    "node/rebalancing/plan.py": {"clock", "node_id", "namespaces"},
    "node/transactions/execution.py": {"namespaces", "max_response_bytes"},
    "node/transactions/keyspace.py": {"random", "node_id", "namespaces", "max_response_bytes"},
    "node/transactions/open_keyspace.py": {"namespaces"},
}
"""The modules outside node/shard that read any of `LENT` from the shard, and what they read."""


def part_names() -> set[str]:
    """Returns the classes of the shard and its parts, including those that are attached later."""
    shard = Shard("n1", Store(1 << 16), ManualClock(), Namespaces(), Random(1))
    parts = [type(getattr(shard, name)) for name in dir(shard)]  # A compiled class has no `vars`.
    names = {each.__name__ for each in parts if each.__module__.startswith("cacheservice.")}
    return (names | {"Shard", "PartitionedStore", "Journal", "WriteIntents"}) - SHARED


def is_part(node: ast.expr, aliases: set[str]) -> bool:
    """Whether the expression is the shard, one of the aliases, or reached through them."""
    match node:
        case ast.Name("shard") | ast.Attribute(attr="shard" | "_shard"):
            return True
        case ast.Name() | ast.Attribute() if ast.unparse(node) in aliases:
            return True
        case ast.Attribute(attr="budgets" | "scheduler"):
            return False
        case ast.Attribute(value) | ast.Subscript(value):
            return is_part(value, aliases)
        case ast.Call(ast.Attribute(value, "part" | "values" | "items")):
            return is_part(value, aliases)
        case ast.ListComp(generators=[first]):
            return is_part(first.iter, aliases)
    return False


def aliases_in(function: ast.AST, known: set[str], parts: set[str]) -> set[str]:
    """Returns `known`, with the names and attributes that the function binds to the shard or its parts."""
    aliases = set(known)

    def bind(target: ast.expr, value: ast.expr) -> None:
        if isinstance(target, ast.Tuple):
            values = value.elts if isinstance(value, ast.Tuple) else [value] * len(target.elts)
            for pair in zip(target.elts, values, strict=False):
                bind(*pair)
        elif is_part(value, aliases):
            aliases.add(ast.unparse(target))

    nodes = [each for each in ast.walk(function) if isinstance(each, ast.arg | ast.stmt | ast.NamedExpr)]
    for node in sorted(nodes, key=lambda each: (each.lineno, each.col_offset)):
        match node:
            case ast.arg(name, ast.expr() as annotation) if parts & set(ast.unparse(annotation).split(" | ")):
                aliases.add(name)
            case ast.Assign(targets, value):
                for target in targets:
                    bind(target, value)
            case ast.For(target, value) | ast.NamedExpr(target, value):
                bind(target, value)
            case ast.AnnAssign(target, value=ast.expr() as value):
                bind(target, value)
    return aliases


def assignments(source: str, parts: set[str]) -> list[str]:
    """Returns the fields of the shard and its parts that the source assigns to."""
    if not any(name in source for name in ("shard", *parts)):
        return []
    found = []
    for scope in ast.parse(source).body:
        functions: list[ast.stmt] = scope.body if isinstance(scope, ast.ClassDef) else [scope]
        kept = {name for each in functions for name in aliases_in(each, set(), parts) if "." in name}
        for function in functions:
            aliases = aliases_in(function, kept, parts)
            found += [
                ast.unparse(node)
                for node in ast.walk(function)
                if isinstance(node, ast.Attribute | ast.Subscript)
                and not isinstance(node.ctx, ast.Load)
                and is_part(node.value, aliases)
            ]
    return found


def test_nothing_outside_the_shard_assigns_to_its_fields(pytestconfig: pytest.Config) -> None:
    package, parts = pytestconfig.rootpath / "cacheservice", part_names()
    paths = [path for folder in OUTSIDE for path in (package / folder).rglob("*.py")]
    assert package / "node/node.py" in paths
    assert not [
        f"{path.relative_to(package)}: {field}"
        for path in paths
        if not any(path.is_relative_to(package / folder) for folder in INSIDE)
        for field in assignments(path.read_text(), parts)
    ]


@pytest.mark.parametrize(
    ("source", "field"),
    [
        ("def f(node): node.shard.term += 1", "node.shard.term"),
        ("def f(shard): old, shard.disk.intents = shard.disk.intents, None", "shard.disk.intents"),
        ("def f(shard):\n now, disk = 0, shard.disk\n disk.is_open = True", "disk.is_open"),
        ("def f(shard):\n for part in shard.store.parts.values(): part.limit = 0", "part.limit"),
        ("def f(shard): shard.unconfirmed.by_key['k'] = None", "shard.unconfirmed.by_key['k']"),
        ("class C:\n def f(self, d: Disk): self._d = d\n def g(self): self._d.x = 1", "self._d.x"),
    ],
)
def test_assignments_are_found_through_aliases(source: str, field: str) -> None:
    assert assignments(source, part_names()) == [field]


def lent_fields_read(source: str) -> set[str]:
    """Returns those of `LENT` that the source reads from a shard, which is known by its name."""
    if "shard" not in source:
        return set()
    return {
        node.attr
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute) and node.attr in LENT and ast.unparse(node.value).endswith("shard")
    }


def test_the_shard_gives_access_only_to_entries(pytestconfig: pytest.Config) -> None:
    package = pytestconfig.rootpath / "cacheservice"
    found = {
        path.relative_to(package).as_posix(): fields
        for path in package.rglob("*.py")
        if not path.is_relative_to(package / "node/shard") and (fields := lent_fields_read(path.read_text()))
    }
    assert found == READERS


@pytest.mark.parametrize("shard", ["shard", "self._shard", "self._node.shard"])
def test_reads_are_found_under_each_name_of_the_shard(shard: str) -> None:
    assert lent_fields_read(f"{shard}.store.peek(node.node_id, {shard}.clock.now_ms())") == {"clock"}
