"""The copy of the runbook that nodes serve."""

import re

from scripts.write_runbook import PAGE, page
from tests.documents import runbook_entries


def test_it_is_up_to_date() -> None:
    assert PAGE.read_text() == page(), "run `make runbook`"


def test_it_has_every_entry_and_no_dead_link() -> None:
    text = page()
    anchors = set(re.findall(r' id="([^"]*)"', text))
    assert runbook_entries().keys() <= anchors
    assert set(re.findall(r' href="(?!https?:)#?([^"]*)"', text)) <= anchors
