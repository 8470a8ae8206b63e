"""When a primary runs a transaction. The rest of the node uses only `Transactions`; the shard stores them."""
