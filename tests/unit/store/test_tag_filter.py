"""The filter of a store's tags, against a Counter."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from cacheservice.store.tag_filter import TagFilter


@given(
    st.sampled_from([0, 1_000, 1 << 20]),
    st.lists(st.tuples(st.sampled_from("abcd"), st.integers(-300, 300)), max_size=8),
)
def test_the_filter_has_each_tag_until_its_last_removal(max_bytes: int, steps: list[tuple[str, int]]) -> None:
    tags, model = TagFilter(max_bytes), Counter[str]()
    for tag, change in steps:
        for _ in range(change):
            tags.add(tag)
        for _ in range(min(-change, model[tag])):
            tags.remove(tag)
        model[tag] = max(0, model[tag] + change)
        assert all(tags.count(each) >= model[each] for each in model)
    for tag in model.elements():
        tags.remove(tag)
    assert not any(map(tags.count, "abcd"))
