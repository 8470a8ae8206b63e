"""The rules that derive the next term's configuration from the nodes' statuses. They do no I/O."""
