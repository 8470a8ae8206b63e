"""Runs MariaDB until its input ends, and prints its port."""

import sys

from cacheservice.testing.mysql import Mysql

with Mysql("mariadb") as server:
    print(server.port, flush=True)
    sys.stdin.read()
