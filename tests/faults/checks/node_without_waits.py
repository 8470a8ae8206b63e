"""Runs `cacheservice` with writes that do not wait for near caches: a fault for `old_copies` to find."""

from cacheservice.__main__ import main
from cacheservice.server.app import NodeServer

if __name__ == "__main__":
    start = NodeServer.start

    async def start_without_waits(server):
        address = await start(server)
        server._node.near_caches.is_on = False
        return address

    NodeServer.start = start_without_waits
    main()
