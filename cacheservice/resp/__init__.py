"""The Redis protocol (RESP) and its commands. `frontends/resp` connects them to sockets."""
