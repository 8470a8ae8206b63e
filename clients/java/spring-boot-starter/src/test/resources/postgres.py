"""Runs PostgreSQL until its input ends, and prints its port."""

import sys

from cacheservice.testing.postgres import Postgres

with Postgres() as server:
    print(server.port, flush=True)
    sys.stdin.read()
