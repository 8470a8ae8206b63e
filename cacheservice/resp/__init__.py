"""The Redis protocol (RESP) and its commands, without I/O. `frontends/resp` connects them to sockets."""
