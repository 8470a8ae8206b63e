"""The commands that run nodes, with their settings, logs and child processes."""
