"""What identifies an entry: the text of its key and tags, its tenant, and the values that made it."""
