"""Verification of hits: has callers load some cached values again, to find stale ones.

The share of current hits leaves out two verdicts: `unstable`, where the two loads differed from each other,
and `unconfirmed`, where the entry went before a second load.
"""
