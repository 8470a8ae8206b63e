"""What other regions have yet to learn, recorded on the path of a write. `regions` sends it."""
