"""The protocols that a node serves. A front end decodes requests, calls the gateway, and encodes results."""
