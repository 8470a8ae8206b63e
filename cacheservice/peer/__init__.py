"""The stubs of the contract for nodes."""
