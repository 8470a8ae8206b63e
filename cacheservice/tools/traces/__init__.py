"""Access logs: reads what caches and researchers record, whatever its format, as the same requests."""
