"""Says which nodes own a key in the present term, and defines the interface for calls to other nodes."""
