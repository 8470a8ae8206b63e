"""Checks a wheel where it is installed: that it is compiled, and that a node and a client work.

python tests/installed_wheel.py
"""

import asyncio
import sys
from importlib.resources import files

from cacheservice import Client
from cacheservice.store import store


async def main() -> None:
    assert store.__file__.endswith((".so", ".pyd")), f"{store.__file__} is not compiled"
    assert (files("cacheservice.v1") / "comments.binpb").is_file(), "reflection needs the comments"
    command = ("-m", "cacheservice", "serve", "--listen", "127.0.0.1:0")
    node = await asyncio.create_subprocess_exec(sys.executable, *command, stderr=asyncio.subprocess.PIPE)
    assert node.stderr is not None
    try:
        async for line in node.stderr:
            if b" ready " in line:
                address = line.decode().partition("address=")[2].split()[0]
                break
        else:
            raise RuntimeError("the node ended before it was ready")
        async with Client(address) as cache:
            await cache.set("key", b"value", ttl=60)
            assert await cache.get("key") == b"value"
        node.terminate()
        await node.communicate()
        assert node.returncode == 0
    finally:
        if node.returncode is None:
            node.kill()
    print(f"compiled, and works: {store.__file__}")


if __name__ == "__main__":
    asyncio.run(main())
