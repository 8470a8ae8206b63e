"""What the shard records for its disk. The rest of the node uses only `Disk`; `persistence` does the I/O."""
