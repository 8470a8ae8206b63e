# Three nodes for development: docker compose up --build --wait
#   status page            http://localhost:7710
#   from other containers  Client(["n1:7700", "n2:7700", "n3:7700"])
#   from this machine      Client("localhost:7700", routing="proxy")
# Authentication is off, so the ports are published to this machine only.
name: cacheservice

x-node: &node
  # Needs no compiler. The Dockerfile's default is compiled, and faster.
  build: { context: ., target: interpreted }
  environment:
    CACHESERVICE_SEEDS: n1:7700,n2:7700,n3:7700
    CACHESERVICE_HTTP_LISTEN: 0.0.0.0:7710
    CACHESERVICE_HTTP_KEYS: shown
    CACHESERVICE_MAX_MEMORY: 256MiB
  healthcheck:
    # The image has no curl.
    test: [CMD, python, -c, "from urllib.request import urlopen; urlopen('http://127.0.0.1:7710/readyz')"]
    interval: 5s
    start_period: 60s
  # A stopping node first hands its entries to the others, for up to drain_seconds (60).
  stop_grace_period: 90s

services:
  n1:
    <<: *node
    command: serve --node-id n1 --advertise n1:7700
    ports: ["127.0.0.1:7700:7700", "127.0.0.1:7710:7710"]
  n2:
    <<: *node
    command: serve --node-id n2 --advertise n2:7700
    ports: ["127.0.0.1:7701:7700", "127.0.0.1:7711:7710"]
  n3:
    <<: *node
    command: serve --node-id n3 --advertise n3:7700
    ports: ["127.0.0.1:7702:7700", "127.0.0.1:7712:7710"]
