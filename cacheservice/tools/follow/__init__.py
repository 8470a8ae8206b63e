"""`cacheservice follow`: invalidates entries from the log of a database. Start with follower.py."""
