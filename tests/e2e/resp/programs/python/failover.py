"""Usage: failover.py HOST PORT... See test_failover.py."""

import os
import sys
import threading
import time

from redis.cluster import ClusterNode, RedisCluster
from redis.sentinel import Sentinel

HOST, PORTS = sys.argv[1], [int(port) for port in sys.argv[2:]]


def work(name, client):
    for count in range(sys.maxsize):
        try:
            client.set(name, count)
            outcome = "ok" if client.get(name) == b"%d" % count else "wrong"
        except Exception as error:
            outcome = f"failed {error!r}"
        os.write(1, f"{name} {outcome}\n".encode())
        time.sleep(0.1)


clients = {
    "redis-py/cluster": RedisCluster(
        startup_nodes=[ClusterNode(HOST, port) for port in PORTS], password="secret"
    ),
    "redis-py/sentinel": Sentinel([(HOST, port) for port in PORTS]).master_for("mymaster", password="secret"),
}
for each in clients.items():
    threading.Thread(target=work, args=each).start()
