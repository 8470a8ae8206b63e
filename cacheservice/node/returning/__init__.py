"""The way back for cached entries that only an absent node has. given_up.py states the rule."""
