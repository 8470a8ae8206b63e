"""`cacheservice follow`: invalidates entries from PostgreSQL's change stream. Start with follower.py."""
