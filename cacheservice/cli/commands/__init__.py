"""The commands that run no node. main.py imports each only when it is needed."""
