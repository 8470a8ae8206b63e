"""What Redis would accept is counted, logged and shown when it is refused; other errors are not."""

from collections import Counter
from time import monotonic

import pytest

from cacheservice import errors
from cacheservice.cli.commands.stats import _print_refusals
from cacheservice.cli.commands.status import _screen, status_of_targets
from cacheservice.node.collections.large import too_much_to_read
from cacheservice.resp.database import error_reply
from cacheservice.resp.refusals import refusal_of
from cacheservice.server.telemetry import refusals
from cacheservice.status import Finding
from tests.unit.frontends.resp.clients import Command, RedisClient, RedisCluster, redis_cluster
from tests.unit.server.reports import stats_of
from tests.unit.server.telemetry.fetching import fetch


async def refused(cluster: RedisCluster) -> Counter[str]:
    total = Counter[str]()
    for server in cluster.servers.values():
        for row in (await stats_of(server)).redis_refusals:
            total[f"{row.command} {row.reason}"] += row.count
    return total


@pytest.mark.slow
async def test_refusals_count_once_on_every_path_and_whichever_node_refuses() -> None:
    async with redis_cluster(3, max_value_bytes=100) as cluster:
        redis, large = await cluster.connect(), "v" * 101
        await redis.pipeline(*[f"SET k{number} {large}" for number in range(20)])
        await redis.pipeline("MULTI", "INCR a", "INCR b", "EXEC", "MULTI", f"APPEND a {large}", "EXEC")
        await redis.pipeline("MULTI", "XADD s * a b", "EXEC", f"MSETEX 2 a {large} b {large}", "EVAL x 0")
        await redis.pipeline("CONFIG SET a b", "JSON.GET a", "NONE1", "NONE2", "INCREX a NX")
        await redis(f"SADD a {'m' * 4_000}")
        redis.writer.write(b"*2\r\n$3\r\nGET\r\n$99999999\r\n")
        await redis.until_closed()
        assert await refused(cluster) == {
            "set value_size": 20,
            "exec cross_slot": 1,
            "append value_size": 1,
            "xadd unknown_command": 1,
            "msetex value_size": 1,
            "eval scripts_disabled": 1,
            "config|set unknown_command": 1,
            "json.* unknown_command": 1,
            "other unknown_command": 2,
            "increx unsupported": 1,
            "sadd key_size": 1,
            "other message_size": 1,
        }


async def test_a_refusal_counts_in_a_later_slice(cluster: RedisCluster, redis: RedisClient) -> None:
    members = [f"{number:40}" for number in range(2_000)]
    await redis(["SADD", "a", *members])
    assert "at most" in await redis(["SADD", "a", *members, "m" * 4_000])
    assert await refused(cluster) == {"sadd key_size": 1}


async def test_refusals_in_scripts_count_even_if_they_are_swallowed() -> None:
    pytest.importorskip("lupa")
    async with redis_cluster(2, redis_scripts=True, max_value_bytes=1_000) as cluster:
        redis = await cluster.connect()
        for script in (
            "redis.pcall('XLEN', KEYS[1]) return 1",
            "return redis.call('SETRANGE', KEYS[1], 1000, 'x')",
            "return redis.error_reply('OVER the limit')",
            "error('mine')",
            "return (",
            "while true do end",
        ):
            await redis(["EVAL", script, "1", "a"])
        assert await refused(cluster) == {
            "xlen unknown_command": 1,
            "setrange value_size": 1,
            "eval limit": 1,
        }


async def test_errors_of_redis_and_probes_do_not_count(cluster: RedisCluster, redis: RedisClient) -> None:
    await redis("SET a text")
    commands = "LPOP a", "INCR a", "GET", "SET a b c", "EXEC", "SELECT 99", "HELLO 4", "CLIENT CACHING yes"
    probes = "CLUSTER SHARDS", "COMMAND DOCS", "CLIENT MAINT_NOTIFICATIONS ON"
    conditions = "DELEX a IFDEQ short", "DELEX a WHEN b", "DELEX a IFEQ"
    assert all(isinstance(reply, str) for reply in await redis.pipeline(*commands, *conditions, *probes))
    assert not await refused(cluster)


@pytest.mark.parametrize("data", [b"*x", b"*1\r\n$x", b"*1\r\n$-1", b"*1\r\n$99999999x", b"*1\r\n$999999999"])
async def test_malformed_input_does_not_count(cluster: RedisCluster, redis: RedisClient, data: bytes) -> None:
    redis.writer.write(data + b"\r\n")
    [error] = await redis.until_closed()
    assert error.endswith("bulk length")
    assert not await refused(cluster)


async def test_redissons_probe_does_not_count() -> None:
    pytest.importorskip("lupa")
    async with redis_cluster(redis_scripts=True) as cluster:
        redis, script = await cluster.connect(), "redis.call('get', KEYS[1]) redis.call('get', KEYS[2])"
        assert (await redis(["EVAL", script, "2", "test1", "test2"])).startswith("CROSSSLOT")
        assert not await refused(cluster)
        await redis(["EVAL", script, "2", "test1", "other"])
        assert await refused(cluster) == {"eval cross_slot": 1}


async def test_a_subscription_to_keyspace_events_counts(cluster: RedisCluster, redis: RedisClient) -> None:
    channels = "SUBSCRIBE __keyevent@0__:expired", "PSUBSCRIBE __key*__:*", "SUBSCRIBE __keys", "PSUBSCRIBE *"
    confirmations = await redis.pipeline(*channels, "PING")
    assert [each[-1] for each in confirmations[:-1]] == [1, 2, 3, 4]
    assert await refused(cluster) == {"subscribe keyspace_events": 1, "psubscribe keyspace_events": 1}


async def test_the_status_warns_once_of_recent_refusals(monkeypatch: pytest.MonkeyPatch) -> None:
    async with redis_cluster(2) as cluster:

        async def warnings() -> list[Finding]:
            status = await status_of_targets(cluster.addresses)
            return [each for each in status.warnings if each.cause == "redis-commands-are-refused"]

        for node_id, count in (("n1", 1), ("n2", 2)):
            await (await cluster.connect(node_id)).pipeline(*["SINTER a b"] * count)
        [warning] = await warnings()
        assert ("sinter was refused" in warning.reason, warning.nodes) == (True, ("n1", "n2"))
        assert warning.action.startswith('set colocate = true in [namespaces."@db0"]')
        monkeypatch.setattr(refusals, "monotonic", lambda: monotonic() + refusals.RECENT_MINUTES * 60)
        assert await warnings() == []


async def test_the_status_shows_specific_remedies_first() -> None:
    async with redis_cluster(2) as cluster:
        first, second = await cluster.connect("n1"), await cluster.connect("n2")
        await first.pipeline("XLEN a", "PFADD a", "GEOPOS a", "SORT a", "LCS a b", "MOVE a 1")
        await second.pipeline("SINTER a b", "SELECT 3", "SINTER a b", "SUNION a b", "SDIFF a b")
        await second.pipeline("MULTI", "INCR a", "SELECT 1", "INCR a", "EXEC")
        await second("CONFIG SET notify-keyspace-events Egx")
        assert (await refused(cluster))["config|set keyspace_events"] == 1
        status = await status_of_targets(cluster.addresses)
    *lines, more = _screen(status)
    assert [line.removeprefix("  to do: ") for line in lines if "to do" in line][-4:] == [
        "switch the program's use of keyspace events off, or keep it on Redis",
        "send SELECT, KEYS and the like outside MULTI",
        'set colocate = true in [namespaces."@db3"] on every node, or give the keys one hash tag',
        "keep this program on Redis",
    ]
    assert lines[-1].startswith("  see:")
    assert more == f"warning: and {len(status.warnings) - 5} more, which --json shows"
    assert not any("@db0" in each.action for each in status.warnings)


async def test_the_operator_learns_the_remedy_but_no_keys(
    caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    async with redis_cluster(http_listen="127.0.0.1:0") as cluster:
        redis, server = await cluster.connect(), cluster.servers["n1"]
        across: Command = ["SINTER", "it's secret", "secret\"'s secret"]
        await redis.pipeline(across, across, "SECRET secret")
        metrics, report = [(await fetch(server.http_port, path)).text for path in ("/metrics", "/cluster")]
        _print_refusals([await stats_of(server)])
    assert 'refused_total{cacheservice_operation="sinter",cacheservice_reason="cross_slot"} 2' in metrics
    assert caplog.text.count("or give the keys one hash tag") == 1
    for text in (caplog.text, report, capsys.readouterr().out):
        assert "or give the keys one hash tag" in text
        assert "secret" not in text.lower()


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (too_much_to_read("300,000 elements", "250,000"), "collection_size"),
        (errors.Overloaded("a bound that is yet to be invented"), "limit"),
        (errors.NamespaceFull("no room"), "memory"),
        (errors.WrongKind("a list"), None),
        (errors.NoOwnerReachable("n2 is down"), None),
        (errors.DeadlineExceeded("too late"), None),
    ],
)
def test_every_error_of_a_node_is_a_refusal_but_for_outages(
    error: errors.CacheServiceError, reason: str | None
) -> None:
    refusal = refusal_of([b"get"], error_reply(error).text)
    assert (refusal and refusal[0]) == reason
