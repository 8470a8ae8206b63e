"""Decides when a primary runs a transaction. The rest of the node uses only `Transactions`."""
