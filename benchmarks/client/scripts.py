"""CPU time of a command inside a Lua script, beside another build and Valkey.

    python -m benchmarks scripts OTHER_BUILD [--rounds 15] [--commands 600]

Run it in build/compiled; OTHER_BUILD is the same folder of another checkout. The servers take turns. The time
is that of a whole EVAL in the node and its interpreter, with the commit and the messages. Linux only.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from redis import Redis

from benchmarks.harness import servers
from benchmarks.harness.turns import print_header, print_row
from cacheservice.resp.lua.interpreter import SLOW_SHARE
from cacheservice.testing import ProcessCluster

LOOPS = {
    "`GET`, reply used": "local value = redis.call('GET', 'counter')",
    "`INCR`": "redis.call('INCR', 'counter')",
    "`SET` of different keys": "redis.call('SET', 'key:' .. i, i)",
    "Bull's five commands for a due job": """
        redis.call('LREM', 'active', 0, i)
        local priority = redis.call('HGET', 'job:' .. i, 'priority')
        redis.call('LPUSH', 'waiting', i)
        redis.call('PUBLISH', 'events', i)
        redis.call('HSET', 'job:' .. i, 'delay', ARGV[2])""",
}


class Server(NamedTuple):
    client: Redis
    process: int

    def cpu_seconds(self) -> float:
        # The clocks of `servers.cpu_seconds` move only with ticks in a process that has a CPU timer.
        lists = Path(f"/proc/{self.process}/task").glob("*/children")
        children = [child for each in lists for child in each.read_text().split()]
        nanoseconds = sum(int(Path(f"/proc/{child}/schedstat").read_text().split()[0]) for child in children)
        return servers.cpu_seconds([self.process]) + nanoseconds / 1e9


@contextmanager
def node(build: Path) -> Iterator[Server]:
    with ProcessCluster(
        0, redis_listen="127.0.0.1:0", redis_placement="colocated", redis_scripts=True
    ) as cluster:
        started = cluster.add("n1", source=build)
        yield Server(Redis.from_url(started.redis_url), started.process.pid)


def microseconds(server: Server, body: str, commands: int) -> float:
    """Runs a script of so many commands, and returns the CPU time of each."""
    script = f"for i = 1, ARGV[1] do\n{body}\nend"
    server.client.pipeline().delete("waiting").set("counter", 1).execute()
    before = server.cpu_seconds()
    server.client.eval(script, 0, commands // body.count("redis.call"), time.time())
    seconds = server.cpu_seconds() - before
    time.sleep(seconds / SLOW_SHARE)
    return seconds * 1e6 / commands


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("other", type=Path)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--commands", type=int, default=600, help="in each script")
    options = parser.parse_args()
    with (
        node(Path.cwd()) as this,
        node(options.other.resolve()) as other,
        servers.redis(name="valkey-server") as address,
    ):
        valkey = Server(Redis.from_url(f"redis://{address}"), servers.redis_process(address))
        print_header(
            "CPU time of a command, µs", "commands", "this build", "other build", "Valkey", "this / other"
        )
        for name, body in LOOPS.items():
            rounds = [
                [microseconds(server, body, options.commands) for server in (this, other, valkey)]
                for _ in range(options.rounds)
            ]
            medians = (f"{median(column):.1f}" for column in zip(*rounds, strict=True))
            print_row(name, *medians, f"{median(ours / theirs for ours, theirs, _ in rounds):.2f}")


if __name__ == "__main__":
    main()
