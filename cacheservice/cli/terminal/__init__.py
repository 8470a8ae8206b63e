"""Output and keyboard input of the commands."""
