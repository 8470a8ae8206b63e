"""Runs a node with the settings in the argument, prints its address, and obeys "pause" and "resume"."""

import json
import sys

from cacheservice import Tls
from cacheservice.testing import ProcessCluster

settings = json.loads(sys.argv[1])
tls = Tls(**settings.pop("tls")) if "tls" in settings else None
with ProcessCluster(1, tls=tls, **settings) as cluster:
    print(cluster.addresses[0], flush=True)
    for line in sys.stdin:
        getattr(cluster["n1"], line.strip())()
        print("done", flush=True)
