"""The way back for cached entries that only an absent node has. given_up.py states the rule.

How a returning node gets up to date:

- If it was only excluded, it gets its hints (rebalancing/hinted_handoff.py).
- If it has restarted or paused, and nothing else has happened, it gets the keys that it has missed
  (succession/delayed_rebalancing.py).
- If it has evictable entries that the others may lack, it offers them, and a handoff follows (given_up.py).
- If it has the last copies of `noeviction` keys, these have waited for it (succession/noeviction.py).
- If it has served on the other side of a partition, the sides merge (replication/reconciliation.py).
- In any other case it joins like a new node.
"""
