"""MySQL and MariaDB as a source: the binary log, read as a replica reads it."""
