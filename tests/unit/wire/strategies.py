"""Hypothesis strategies for the fields of flat messages."""

from hypothesis import strategies as st


def integers(lowest: int, highest: int) -> st.SearchStrategy[int]:
    middle = (lowest + highest) // 2
    return st.sampled_from([lowest, middle, middle + 1, highest]) | st.integers(lowest, highest)


UNSIGNED, SIGNED = integers(0, 2**64 - 1), integers(-(2**63), 2**63 - 1)
COMMON = {"batch_id": UNSIGNED, "first": SIGNED, "second": SIGNED, "third": SIGNED, "value": st.binary()}
RESPONSES = st.fixed_dictionaries(
    {
        **COMMON,
        **dict.fromkeys(["ring_epoch", "clock_ms", "version"], UNSIGNED),
        "outcome": integers(0, 2**31 - 1),
    }
)
