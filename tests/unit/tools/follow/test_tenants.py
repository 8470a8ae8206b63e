"""A mapping names the entries of a row's tenant as the clients store them."""

import pytest

from cacheservice.client.keys.tenants import Scope
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.tombstones.filtered import covers_key
from cacheservice.tools.follow.coverage import Coverage
from cacheservice.tools.follow.mapping import Table, parse_mapping
from cacheservice.tools.follow.problems import pattern_problems
from cacheservice.tools.follow.roster import Roster
from cacheservice.tools.follow.sample import Reach
from cacheservice.tools.follow.transactions import Transaction

USERS = """
shared = ["count:"]
[tables.users]
keys = ["user:name:{id}", "user:all", "count:users"]
tags = ["team:{team}"]
tagged_prefixes = ["page:"]
"""
A, B = Scope("a:1"), Scope("b")


def flushed(table: Table, *keys: str) -> list[bool]:
    patterns = Coverage().patterns({table: table.prefixes})
    return [any(covers_key(each, key, Namespaces()) for each in patterns) for key in keys]


def test_a_column_names_the_tenant() -> None:
    [table] = parse_mapping(USERS + 'tenant_column = "org"')
    (change := Transaction()).add(table, [{"id": "7", "team": "x" * 125, "org": "a:1"}])
    names = change.names[table]
    assert table.columns == {"id", "team", "org"}
    assert names.keys == {A.key("user:name:7"), A.key("user:all"), "count:users"}
    assert A.tag("team:" + "x" * 125) in names.tags
    assert all(flushed(table, A.key("user:name:7"), B.key("user:all"), B.key("page:1")))
    assert not any(flushed(table, "user:name:7", A.key("user:cart:7"), A.key("user:all:7")))
    assert Reach({table: {}}).includes(A.key("user:name:7"), [])
    assert Reach({table: {}}).includes(A.key("page:1"), [A.tag("team:1")])


@pytest.mark.parametrize(
    ("option", "tenants", "problems"),
    [
        ('"t_*"', {"t_a": "a"}, 1),
        ('"*"', {"t_a": "t_a", "t_": "t_", "old": "old"}, 0),
        ('{ "t_*" = "org-*", old = 7, t_ = "x", t_test = "y" }', {"t_a": "org-a", "old": "7"}, 0),
    ],
)
def test_a_pattern_names_the_tenants(option: str, tenants: dict[str, str], problems: int) -> None:
    mapping = (
        f'exclude_schemas = "*test"{USERS}tenant_schemas = {option}\n[tables."own.users"]\nkeys = ["a:"]'
    )
    roster = Roster(parse_mapping(mapping))
    found = dict.fromkeys(["t_a", "t_", "old", "t_test", "own"], True)
    roster.update(roster.groups[0], found)
    named = {"t_": "x", "t_test": "y"} if "old" in option else {}
    assert {each.schema: each.templates[0].tenant for each in roster.tables} == tenants | named | {
        "own": None
    }
    assert len(roster.problems) == problems


def test_a_shared_prefix_that_is_a_pattern_fails_the_check() -> None:
    tables = parse_mapping(USERS.replace('"count:"', '"plan:*"') + 'tenant_schemas = ["a", "b"]')
    [problem] = pattern_problems(tables)
    assert problem.text.startswith("shared: 'plan:*' is a prefix")


def test_a_row_without_a_tenant_invalidates_for_all() -> None:
    [table] = parse_mapping(USERS + 'tenant_column = "org"')
    (change := Transaction()).add(table, [{"id": "7", "team": "1", "org": None}])
    assert change.names[table].prefixes == table.prefixes


def test_a_schema_names_the_tenant() -> None:
    first, second = parse_mapping(USERS + 'tenant_schemas = { one = "a:1", two = "b" }')
    (change := Transaction()).add(second, [{"id": "7", "team": "1"}])
    assert (str(first), str(second)) == ("one.users", "two.users")
    assert change.names[second].keys == {B.key("user:name:7"), B.key("user:all"), "count:users"}
    assert change.names[second].tags == {B.tag("team:1")}
    assert all(flushed(first, A.key("user:name:7"), A.key("page:1")))
    assert not any(flushed(first, B.key("user:name:7"), B.key("page:1")))


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ('keys = ["user{id}"]\ntenant_column = "org"', "must begin with its namespace"),
        ('tags = ["users"]\ntenant_column = "org"', "tagged_prefixes must list"),
        ('tags = ["t"]\ntagged_prefixes = ["a:b:"]\ntenant_column = "org"', "must end at their namespace"),
        ('keys = ["a:{id}"]\ntenant_column = "org"\ntenant_schemas = ["a"]', "either"),
        ('keys = ["a:{id}"]\ntenant_schemas = { a = "" }', "the name of a tenant"),
        ('tags = ["users"]\ntenant_schemas = "*"', "tagged_prefixes must list"),
        ('keys = ["a:{id}"]\nshared = ["a:"]', "before the first section"),
        ('keys = ["a:{id}"]\nexclude_schemas = ["a"]', "needs tenant_schemas"),
        ('keys = ["a:{id}"]\ntenant_schemas = "*"\nexclude_schemas = ["a%"]', "exclude_schemas: 'a%'"),
        *(
            (f'keys = ["a:{{id}}"]\ntenant_column = {value}', "tables.users: tenant_column must")
            for value in [
                '""',
                '"{}"',
                '"{{org}}"',
                '"${org}"',
                '"%s"',
                '"a}{b"',
                '"org:x"',
                '"org!r"',
                "7",
                '["org"]',
            ]
        ),
        *(
            (f'keys = ["a:{{id}}"]\ntenant_schemas = {value}', "tables.users: tenant_schemas")
            for value in [
                '""',
                "[]",
                "[7]",
                "true",
                '"t_%"',
                '"t_.*"',
                '"t_{id}"',
                '"a,b"',
                '"*_*"',
                '{"t_*"="a"}',
                "{a=[]}",
            ]
        ),
    ],
)
def test_a_mapping_that_would_miss_entries_is_refused(options: str, advice: str) -> None:
    with pytest.raises(ValueError, match=advice):
        parse_mapping(f"[tables.users]\n{options}")
