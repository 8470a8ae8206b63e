"""The Lua interpreter, which runs in a child process of the node."""
