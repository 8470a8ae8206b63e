"""The one thing that these tests know about the client's insides."""

import sys
from traceback import walk_stack

from cacheservice.client.loading.waiting import LoadCall


def waits_for_a_load(thread_id):
    """Whether the thread waits for the loader of another caller."""
    top = sys._current_frames()[thread_id]
    return any(frame.f_code is LoadCall.wait.__code__ for frame, _ in walk_stack(top))
