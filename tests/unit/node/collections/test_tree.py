"""The tree beside a list, and the deltas and parts that rebuild it elsewhere."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import accumulate, permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cacheservice.node.collections import tree
from cacheservice.node.collections.backlog import Backlog
from cacheservice.node.collections.encoding import LIST
from cacheservice.node.collections.large import Delta, Large, Summary, decode_deltas, encode_deltas, follow
from cacheservice.node.collections.parts import CopyProgress
from cacheservice.node.collections.tree import (
    EMPTY,
    Splice,
    Subtree,
    encode_row,
    rows_between,
    spliced,
    unshared_memory,
)
from cacheservice.node.memory.budgets import Accounts, Budgets
from tests.effort import examples
from tests.unit.node.collections.tiny import tiny_sizes

ROWS = st.builds(encode_row, st.binary(max_size=3), st.sampled_from([b"", b"value", bytes(30), bytes(300)]))


@pytest.fixture(autouse=True, scope="module")
def _tiny() -> Iterator[None]:
    with tiny_sizes():
        yield


def draw_splices(data: st.DataObject, model: list[bytes]) -> list[Splice]:
    """Returns splices, and applies them to the model."""
    ends = sorted(data.draw(st.lists(st.integers(0, len(model)), min_size=2, max_size=6)))
    cuts = [
        (start, stop if data.draw(st.integers(0, 2)) == 0 else start, data.draw(st.lists(ROWS, max_size=25)))
        for start, stop in zip(ends[::2], ends[1::2], strict=False)
    ]
    for start, stop, rows in reversed(cuts):
        model[start:stop] = rows
    return [(start, stop, b"".join(rows)) for start, stop, rows in cuts]


def whole(node: Subtree) -> bytes:
    return rows_between(node, 0, node.count)


def height_of(node: Subtree) -> int:
    """Checks the bounds of a subtree, and that all of its leaves are equally deep."""
    if not node.children:
        assert node.count == tree.count_rows(node.data)
        assert node.size <= tree.LEAF_BYTES or node.count == 1
        return 0
    assert len(node.children) <= tree.FANOUT
    assert all(child.count for child in node.children)
    assert node.size == sum(child.size for child in node.children)
    assert node.memory == tree.NODE_BYTES + sum(child.memory for child in node.children)
    [height] = {height_of(child) for child in node.children}
    return height + 1


@settings(max_examples=examples(100))
@given(st.data())
def test_a_tree_splices_like_a_list(data: st.DataObject) -> None:
    root = EMPTY
    model: list[bytes] = []
    for _ in range(8):
        before, rows = root, b"".join(model)
        root = spliced(root, draw_splices(data, model))
        assert whole(before) == rows
        assert (root.count, whole(root)) == (len(model), b"".join(model))
        height_of(root)
        offsets = [0, *accumulate(map(len, model))]
        assert [tree.offset_of(root, rank) for rank in range(len(offsets))] == offsets
        assert [tree.rank_at(root, offset) for offset in offsets] == list(range(len(offsets)))
        start, stop = sorted(data.draw(st.tuples(*[st.integers(0, len(model))] * 2)))
        assert rows_between(root, start, stop) == b"".join(model[start:stop])


def test_finds_each_key_and_gap_in_leaves_of_many_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "LEAF_BYTES", 500)
    for count in (0, 8, 9, 16, 17, 100):
        values = [bytes(300 if row == 8 else 1) for row in range(count)]
        root = spliced(
            EMPTY, tree.updates(EMPTY, {bytes([2 * row + 1]): values[row] for row in range(count)})
        )
        for key in range(2 * count + 1):
            assert tree.find(root, bytes([key])) == (key // 2, values[key // 2] if key % 2 else None)


def test_long_keys_are_stored_once_and_found_by_their_ends() -> None:
    keys = sorted(b"k" * size + b"%d" % end for size in (126, 127, 128, 9_000) for end in range(10))
    root = spliced(EMPTY, tree.updates(EMPTY, dict.fromkeys(keys[1::2], b"")))
    assert root.memory < 1.5 * root.size
    for at, key in enumerate(keys):
        assert tree.find(root, key) == (at // 2, b"" if at % 2 else None)


def test_a_tree_that_was_thinned_out_gives_its_memory_back() -> None:
    keys = [b"%05d" % number for number in range(2_000)]
    root = spliced(EMPTY, tree.updates(EMPTY, dict.fromkeys(keys, b"")))
    for key in keys:
        if not key.endswith(b"0"):
            root = spliced(root, tree.updates(root, {key: None}))
    anew = spliced(EMPTY, tree.updates(EMPTY, dict.fromkeys(keys[::10], b"")))
    assert whole(root) == whole(anew)
    assert root.memory < 2.5 * anew.memory
    assert height_of(root) <= height_of(anew) + 2


def edited(
    data: st.DataObject, large: Large, models: tuple[list[bytes], list[bytes]], backlog: Backlog
) -> Large:
    after = large.edited(draw_splices(data, models[0]), draw_splices(data, models[1]))
    backlog.add(after.pending())
    return after.committed()


@settings(max_examples=examples(50))
@given(st.data())
def test_a_copy_arrives_although_each_part_meets_a_write(data: st.DataObject) -> None:
    backlog, progress, copy = Backlog(Budgets()), CopyProgress(), Large(LIST)
    models: tuple[list[bytes], list[bytes]] = ([], [])
    large = edited(data, edited(data, Large(LIST), models, backlog), models, backlog)
    writes = 6
    while not progress.is_complete:
        if writes := max(0, writes - 1):
            large = edited(data, large, models, backlog)
        since = backlog.since([progress.revision], large.revision) if progress.staged else []
        assert since is not None
        copy = follow(copy, decode_deltas(encode_deltas(progress.next_part(large, since, 200))))
        assert copy.revision == progress.staged
    assert (copy.revision, whole(copy.rows), whole(copy.order)) == (large.revision, *map(b"".join, models))


@settings(max_examples=examples(30))
@given(st.data())
def test_the_backlog_leads_forward_from_any_revision_and_back(data: st.DataObject) -> None:
    backlog, revisions = Backlog(Budgets()), [Large(LIST)]
    models: tuple[list[bytes], list[bytes]] = ([], [])
    for _ in range(4):
        revisions.append(edited(data, revisions[-1], models, backlog))
    last = revisions[-1]
    chain = backlog.since([0], last.revision)
    assert chain is not None
    for each in revisions:
        assert whole(follow(each, chain).rows) == whole(last.rows)
        undone = backlog.back_to([each.revision], last.revision, 10)
        assert undone is not None
        back = follow(last, undone)
        assert (back.revision, whole(back.rows), whole(back.order)) == (
            each.revision,
            whole(each.rows),
            whole(each.order),
        )
    assert backlog.back_to([0], last.revision, 3) is None
    assert backlog.since([12345], last.revision) is None


@settings(max_examples=examples(30))
@given(st.data())
def test_the_unshared_memory_is_that_of_the_nodes_that_only_the_old_tree_has(data: st.DataObject) -> None:
    def nodes(tree: Subtree) -> set[Subtree]:
        return {tree}.union(*map(nodes, tree.children))

    models: tuple[list[bytes], list[bytes]] = ([], [])
    first = edited(data, edited(data, Large(LIST), models, Backlog()), models, Backlog())
    second = edited(data, first, models, Backlog())
    for old, new in permutations([first.rows, second.rows]):
        own = [node.memory - sum(each.memory for each in node.children) for node in nodes(old) - nodes(new)]
        assert sum(unshared_memory(old, new)) == sum(own)


def test_the_deltas_of_one_application_do_not_displace_those_of_another() -> None:
    budgets = Budgets()
    budgets.accounts = Accounts({"a:": "a", "b:": "b"})
    backlog = Backlog(budgets)
    backlog.add([Delta(0, 1, b"")], "a:key")
    backlog.add([Delta(number, number + 1, bytes(100_000)) for number in range(1, 100)], "b:key")
    assert backlog.since([0], 1) is not None
    assert backlog.since([1], 2) is None


def test_the_backlog_has_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.node.collections.backlog.MAX_BACKLOG_BYTES", 5_000)
    backlog = Backlog()
    backlog.add([Delta(number, number + 1, bytes(550)) for number in range(10)])
    assert backlog.since([5], 10) is not None
    assert backlog.since([4], 10) is None


@settings(max_examples=examples(200))
@given(st.data())
def test_a_damaged_write_is_refused_or_gives_a_sound_tree(data: st.DataObject) -> None:
    base = Large(LIST).edited([(0, 0, encode_row(b"", b"element") * 20)], []).committed()
    after = base.edited([(3, 5, encode_row(b"", b"new")), (20, 20, encode_row(b"", bytes(300)))], [])
    sent = bytearray(Summary(after.summary(), 0).with_deltas(after.pending()))
    sent[data.draw(st.integers(0, 110))] = data.draw(st.integers(0, 255))
    with suppress(ValueError):
        entry = Summary(bytes(sent[: data.draw(st.sampled_from([len(sent), 10, 50, 90]))]), 0).entry_from(
            base
        )
        if entry is not None:
            height_of(entry.contents.rows)  # type: ignore[attr-defined]
