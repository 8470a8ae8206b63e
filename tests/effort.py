"""How much work randomised and repetitive tests do; see CONTRIBUTING.md."""

import os

from hypothesis import settings

SOAK = bool(os.environ.get("SOAK"))
"""Whether tests run with new random input, and with more repetitions and longer faults than in CI."""
FULL_EXAMPLES = 100
"""Examples per test in the profile `full` with SOAK."""


def examples(full: int) -> int:
    """Returns `max_examples` for a test that runs `full` examples in the profile `full` with SOAK."""
    return max(3, full * settings().max_examples // FULL_EXAMPLES)
