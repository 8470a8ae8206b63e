"""Which nodes a cluster lacks, after a series of terms. Each letter is a node."""

import pytest

from cacheservice.server.diagnostics.roster import Roster


@pytest.mark.parametrize(
    ("terms", "departed", "lacking"),
    [
        pytest.param("abc ab", "", "c", id="a dead node"),
        pytest.param("abc ab abd", "", "", id="replaced"),
        pytest.param("abcde abc abcf", "", "de", id="one of two replaced"),
        pytest.param("abc ab", "c", "c", id="one of three stopped"),
        pytest.param("abcde abc", "de", "", id="scaled down"),
        pytest.param("abcde abc ab abf", "de", "", id="scaled down, and then replaced"),
    ],
)
def test_a_node_is_missed_until_the_cluster_has_its_size(terms: str, departed: str, lacking: str) -> None:
    roster, members = Roster(), set[str]()
    for members in map(set, terms.split()):
        roster.update(members, set(departed) - members)
    assert roster.node_ids - members == set(lacking)
