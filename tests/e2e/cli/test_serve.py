"""What `serve` checks before it starts a node: names of variables, and whether there is enough memory."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
from pydantic import ByteSize

from cacheservice.cli.nodes.serve import MemoryTooSmall, resolve_max_memory
from cacheservice.cli.nodes.settings import unknown_variables
from cacheservice.resp.lua.worker import MAX_PROCESS_BYTES
from cacheservice.server.config import MiB, Settings
from cacheservice.server.process.control_group import container_limit
from cacheservice.server.process.sizing import (
    KERNEL_FACTOR,
    connection_reserve,
    max_memory_for_limit,
    process_bytes,
)
from cacheservice.testing import NodeProcess

GiB = 1024 * MiB
GROUPS = Path("/sys/fs/cgroup")


def serve(*arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs a node whose port is taken, or that does not get so far."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CACHESERVICE_")}
    return subprocess.run(
        [sys.executable, "-m", "cacheservice", "serve", *arguments],
        env={**environment, **variables},
        capture_output=True,
        text=True,
        timeout=60,
    )


@pytest.mark.parametrize(
    ("variable", "meant"),
    [
        ("CACHESERVICE_MAX_MEMROY", "CACHESERVICE_MAX_MEMORY"),
        ("CACHESERVICE_MAXMEMORY", "CACHESERVICE_MAX_MEMORY"),
        ("CACHESERVICE_SEED", "CACHESERVICE_SEEDS"),
        ("cacheservice_vnodes", ""),
        ("CACHESERVICE_IMAGE", ""),
        ("CACHESERVICE_PORT", ""),
    ],
)
def test_variables_that_are_no_settings_are_found(variable: str, meant: str) -> None:
    known = variable.upper() == "CACHESERVICE_VNODES"
    assert unknown_variables({variable: "7"}) == ({} if known else {variable: meant})


def test_variables_that_kubernetes_adds_for_services_are_not_meant() -> None:
    """As a pod without `enableServiceLinks: false` finds them, for two Services."""
    added = {
        "CACHESERVICE_SERVICE_HOST": "10.96.0.7",
        "CACHESERVICE_SERVICE_PORT": "7700",
        "CACHESERVICE_SERVICE_PORT_GRPC": "7700",
        "CACHESERVICE_PORT": "tcp://10.96.0.7:7700",
        "CACHESERVICE_PORT_7700_TCP": "tcp://10.96.0.7:7700",
        "CACHESERVICE_PORT_7700_TCP_PROTO": "tcp",
        "CACHESERVICE_PORT_7700_TCP_PORT": "7700",
        "CACHESERVICE_PORT_7700_TCP_ADDR": "10.96.0.7",
        "CACHESERVICE_HOST_SERVICE_HOST": "10.96.0.8",
        "CACHESERVICE_HOST_PORT": "tcp://10.96.0.8:80",
    }
    assert unknown_variables({**added, "CACHESERVICE_TARGET": "cache:7700", "PATH": "/bin"}) == {}
    names = {name.removeprefix("CACHESERVICE_").lower() for name in added}
    assert names.isdisjoint(Settings.model_fields)


def test_an_unknown_variable_is_reported() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        told = serve(
            "--listen",
            f"127.0.0.1:{taken.getsockname()[1]}",
            CACHESERVICE_IMAGE="cache:1",
            CACHESERVICE_NODE_ID="n1",
        )
    assert told.returncode == 1
    assert " WARNING n1 cacheservice.cli.nodes.serve: CACHESERVICE_IMAGE is not a setting, and" in told.stderr


@pytest.mark.parametrize(
    ("groups", "files", "limit"),
    [
        ("0::/\n", {"memory.max": "1073741824\n"}, GiB),
        ("0::/\n", {"memory.max": "max\n"}, None),
        ("0::/a.slice/b.service\n", {"a.slice/memory.max": "7", "a.slice/b.service/memory.max": "9"}, 7),
        ("0::/../elsewhere\n", {"memory.max": "9"}, 9),
        ("5:cpu:/x\n4:memory:/docker/1\n0::/\n", {"memory/memory.limit_in_bytes": "512"}, 512),
        ("4:cpu,memory:/\n", {"memory/memory.limit_in_bytes": "9223372036854771712\n"}, None),
        ("1:name=systemd:/\n", {}, None),
    ],
)
def test_the_limit_of_a_container(
    tmp_path: Path, groups: str, files: dict[str, str], limit: int | None
) -> None:
    for name, content in {
        "proc/self/cgroup": groups,
        **{f"sys/fs/cgroup/{n}": c for n, c in files.items()},
    }.items():
        file = tmp_path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(content)
    assert container_limit(tmp_path) == limit


def test_there_is_no_memory_limit_without_control_groups(tmp_path: Path) -> None:
    assert container_limit(tmp_path) is None


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("buffers", [None, 100 * MiB])
@pytest.mark.parametrize("limit", [GiB, 1536 * MiB, 16 * GiB])
def test_by_default_the_container_is_used_and_its_limit_holds(
    limit: int, buffers: int | None, workers: int
) -> None:
    asked = Settings(workers=workers, max_connections=1_000, max_buffer_memory=buffers and ByteSize(buffers))
    chosen, warning = resolve_max_memory(asked, limit, 64 * GiB)
    assert warning == ""
    needed = process_bytes(chosen) * KERNEL_FACTOR
    assert limit - 3 * MiB < needed <= limit


def test_each_worker_has_room_for_its_scripts() -> None:
    plain, with_scripts = Settings(workers=2), Settings(workers=2, redis_scripts=True)
    assert process_bytes(with_scripts) - process_bytes(plain) == 2 * MAX_PROCESS_BYTES
    assert max_memory_for_limit(with_scripts, GiB) < max_memory_for_limit(plain, GiB) - MAX_PROCESS_BYTES


def test_each_worker_has_room_for_its_connections() -> None:
    few, many = (Settings(workers=2, max_connections=count) for count in (1, 1_025))
    assert process_bytes(many) - process_bytes(few) == 2 * 20 * MiB


def test_memory_limit_is_divided_like_a_container_and_cannot_exceed_it() -> None:
    asked = Settings(memory_limit=ByteSize(2 * GiB))
    for limit, used in ((None, 2 * GiB), (4 * GiB, 2 * GiB), (GiB, GiB)):
        assert resolve_max_memory(asked, limit, 64 * GiB) == resolve_max_memory(Settings(), used, 64 * GiB)
    with pytest.raises(MemoryTooSmall, match=r"memory_limit .* at most the machine's memory"):
        resolve_max_memory(asked, None, GiB)


def test_connections_get_what_max_memory_leaves() -> None:
    asked = Settings(max_connections=5_120)
    derived, _ = resolve_max_memory(asked, 512 * MiB, 64 * GiB)
    assert 1_000 <= connection_reserve(derived) // asked.idle_connection_bytes < 1_100
    lower = derived.model_copy(update={"max_memory": 64 * MiB})
    assert connection_reserve(lower) > connection_reserve(asked) == 100 * MiB


def test_without_a_limit_the_default_stays() -> None:
    assert resolve_max_memory(Settings(), None, 64 * GiB) == (Settings(), "")


def test_a_container_without_room_for_entries_is_refused() -> None:
    with pytest.raises(MemoryTooSmall, match=r"limit \(100 MiB\) must be at least 143 MiB"):
        resolve_max_memory(Settings(), 100 * MiB, 64 * GiB)
    chosen, warning = resolve_max_memory(Settings(), 143 * MiB, 64 * GiB)
    assert "fewer connections" in warning
    assert chosen.max_memory >= MiB


def test_more_than_there_is_is_refused_and_hardly_enough_is_reported() -> None:
    asked = Settings(max_memory=ByteSize(GiB))
    with pytest.raises(
        MemoryTooSmall, match=r"1,024 MiB\) must be less than the container's memory limit, which is 1,0"
    ):
        resolve_max_memory(asked, GiB, 64 * GiB)
    with pytest.raises(MemoryTooSmall, match="the machine's memory, which is 512 MiB"):
        resolve_max_memory(asked, None, 512 * MiB)
    same, warning = resolve_max_memory(asked, 1200 * MiB, 64 * GiB)
    assert same.max_memory == GiB
    enough = max_memory_for_limit(same, 1200 * MiB)
    assert warning.endswith(f"is 1,200 MiB, which is enough for max_memory {enough // MiB} MiB")
    assert resolve_max_memory(Settings(max_memory=ByteSize(enough)), 1200 * MiB, 64 * GiB)[1] == ""
    assert resolve_max_memory(asked, 1536 * MiB, 64 * GiB)[1] == ""


@pytest.fixture
def container() -> Iterator[Path]:
    """A control group of this machine with a limit of 1 GiB."""
    for folder, name in ((GROUPS / "memory", "memory.limit_in_bytes"), (GROUPS, "memory.max")):
        group = folder / f"cacheservice-test-{os.getpid()}"
        try:
            group.mkdir()
        except OSError:
            continue
        if (group / name).exists():
            (group / name).write_text(f"{GiB}")
            yield group
            group.rmdir()
            return
        group.rmdir()
    pytest.skip("needs the right to make control groups")


def test_a_node_in_a_real_container_sees_its_limit(container: Path) -> None:
    """In a shell that enters the group and becomes the node."""
    command = [sys.executable, "-m", "cacheservice", "serve", "--max-memory", "1GiB"]
    done = subprocess.run(
        ["sh", "-c", f'echo $$ > {container}/cgroup.procs && exec "$@"', "sh", *command],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (done.returncode, done.stderr) == (
        2,
        "error: max_memory (1,024 MiB) must be less than the container's memory limit, which is 1,024 MiB\n",
    )


@pytest.mark.parametrize(("flags", "lends"), [((), True), (("--max-memory", "200MiB"), False)])
def test_a_node_in_a_real_container_lends_unless_max_memory_is_set(
    container: Path, tmp_path: Path, flags: tuple[str, ...], lends: bool
) -> None:
    prefix = ("sh", "-c", f'echo $$ > {container}/cgroup.procs && exec "$@"', "sh")
    node = NodeProcess(tmp_path, "n1", *flags, "--redis-listen", "127.0.0.1:0", prefix=prefix)
    try:
        node.wait_ready()
        stats = node.stats()
        with redis.Redis.from_url(node.redis_url) as client:
            limit = client.info("memory")["maxmemory"]
    finally:
        node.kill()
    [part] = stats.parts
    assert (part.limit_bytes > part.max_bytes + 100 * MiB) is lends
    assert (stats.max_bytes > part.max_bytes) is (limit > part.max_bytes) is lends
