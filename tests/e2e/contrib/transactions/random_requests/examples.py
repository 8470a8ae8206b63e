"""Shortened programs that have shown a fault. They run before the seeds, at each level of each database."""

from tests.e2e.contrib.transactions.random_requests.programs import Step

EXAMPLES = {
    "backend": {
        "a transaction deletes an added row": [
            Step(0, "add"),
            Step(1, "begin"),
            Step(1, "write", how="update"),
            Step(1, "invalidate", how="delete"),
            Step(0, "load"),
            Step(1, "commit"),
        ],
        "a row is added after a transaction has deleted its pattern": [
            Step(1, "begin"),
            Step(1, "write", how="update"),
            Step(1, "invalidate", how="delete_pattern"),
            Step(0, "add"),
            Step(1, "commit"),
        ],
        "a writer fills a key that it has deleted, and is overtaken": [
            Step(0, "begin"),
            Step(0, "note"),
            Step(0, "invalidate", how="delete"),
            Step(0, "fill", how="after its query"),
            Step(1, "write", how="update"),
            Step(1, "invalidate", how="delete"),
            Step(0, "resume"),
            Step(0, "commit"),
        ],
    },
}
"""By cache and name. Steps that a database does not allow are left out there."""
