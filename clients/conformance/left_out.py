"""The scenarios that a partial client, such as Java's, leaves out. README.md sums them up."""

import pytest

LEFT_OUT = {
    "has no locks": [
        "test_failed_releases.py",
        "test_locks_without_majority.py",
        "test_locks_are_renewed_and_exclude_all_languages",
        "test_a_lost_lock_is_left_to_its_new_holder",
        "test_a_cancelled_call_leaves_no_lock",
    ],
    "cannot begin a gradual flush": ["test_gradual_invalidation"],
    "does not batch concurrent calls": ["test_equal_reads_share_a_row"],
    "takes times as a type, which cannot be mistaken": ["test_a_mistaken_time_to_live_is_refused"],
    "has no loads in the background": [
        "test_no_caller_waits_for_a_refresh_in_the_background",
        "test_a_load_in_the_background_outlives_its_call",
        "test_the_failure_of_a_load_in_the_background_counts",
        "test_an_answer_in_the_background_ends_the_stale_value",
        "test_in_an_outage_a_background_load_ends_with_its_last_caller",
    ],
    "cannot renew leases and permits": [
        "test_a_lease_is_renewed",
        "test_a_lease_whose_response_was_lost_is_short",
        "test_a_silent_process_loses_its_permit_but_not_its_lease",
        "test_a_permit_is_renewed_until_its_loader_ends",
        "test_a_broken_connection_does_not_void_a_load",
    ],
    "cannot verify hits": [
        "test_verification.py",
        "test_an_answer_to_a_verification_leaves_the_hit_a_hit",
        "test_local_hits_are_verified_too",
    ],
    "cannot report a loader's waits, or that a value was too large": [
        "test_a_failed_loader_says_how_long_it_has_waited_for_other_loads",
        "test_a_value_too_large_for_a_message_is_the_cause_of_later_misses",
    ],
    "has a limit of its own in an outage, and no share of each origin's": [
        "test_in_an_outage_each_client_keeps_to_its_share",
        "test_a_nested_load_needs_a_permit_while_no_node_responds",
    ],
    "does not repeat a failed invalidation before later writes": ["test_failed_invalidations.py"],
    "runs on the JVM, which reads no such variables": ["test_proxies_for_the_web_are_not_used"],
    "cannot cancel a write": ["test_a_delayed_write_does_not_follow_a_later_one[cancelled"],
}
"""By reason, the files and the names of tests. A name may go on with the start of its parameters."""


def reason_to_leave_out(item: pytest.Function) -> str | None:
    names = item.path.name, item.originalname, item.name.partition("-")[0]
    return next((reason for reason, left_out in LEFT_OUT.items() if set(names) & set(left_out)), None)
