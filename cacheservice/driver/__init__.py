"""The stubs of the contract for client libraries."""
