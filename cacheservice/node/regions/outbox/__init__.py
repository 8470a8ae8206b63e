"""Records, on the path of a write, the changes that other regions have yet to receive."""
