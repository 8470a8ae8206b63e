"""Which silent seeds keep a new cluster from granting locks."""

import pytest

from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.messages import Status, Vote
from cacheservice.node.succession.succession import Survey, successor
from cacheservice.ring import RingMember

ADDRESSES = {"n1": "a:1", "n2": "a:2", "n3": "a:3"}


def next_term(last: Configuration, members: int, silent: set[str]) -> Configuration:
    statuses = {
        name: Status(at, at, RingMember(name), vote=Vote(last.term, last, last.term > 0))
        for at, name in enumerate(list(ADDRESSES)[:members], 1)
    }
    survey = Survey(statuses, lacks_seeds=True, silent_seeds=frozenset(silent), addresses=ADDRESSES)
    found = successor(survey, frozenset(statuses), last.term + 1)
    assert found is not None
    return found


@pytest.mark.parametrize(
    ("members", "silent", "rivals"),
    [(2, {"a:2", "a:3"}, {"a:3"}), (3, {"a:2", "a:3"}, set()), (3, {"a:4"}, {"a:4"})],
)
def test_a_seed_that_has_joined_is_no_rival(members: int, silent: set[str], rivals: set[str]) -> None:
    first = next_term(Configuration(), 1, {"a:2", "a:3"})
    assert first.rivals == {"a:2", "a:3"}
    assert next_term(first, members, silent).rivals == rivals
