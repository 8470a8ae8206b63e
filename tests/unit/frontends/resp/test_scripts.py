from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from itertools import count
from random import Random
from typing import Any

import pytest

from cacheservice.resp import database, scripting
from cacheservice.resp.lua import interpreter
from cacheservice.resp.protocol import Error, encode
from cacheservice.resp.table import COMMANDS
from tests.unit.frontends.resp.clients import RedisClient, RedisCluster, redis_cluster
from tests.unit.server.internals import is_interpreter_running, redis_connections, redis_listener_of

pytest.importorskip("lupa")

LONG_LOOP = "for i = 1, 1e8 do end"
RESULTS: dict[str, Any] = {
    "return {1, 2.9, 'a', true, false, {ok='b'}, nil, 3}": [1, 2, b"a", 1, None, b"b"],
    "return {KEYS[1], ARGV[1], redis.call('get', 'k') == false}": [b"k", b"a", 1],
    "redis.call('set', 'k', 2^53 - 1) return redis.call('getdel', 'k')": b"9007199254740991",
    "redis.call('zadd', 'k', 0.1, 'm') return redis.call('zrange', 'k', 0, 0, 'withscores')": [b"m", b"0.1"],
    "redis.setresp(3) return redis.call('zscore', 'k', 'm').double * 10": 1,
    "return redis.pcall('get', 'k').err:sub(1, 9)": b"WRONGTYPE",
    "return {pcall(redis.call, 'nothing')}": [None, b"ERR Unknown command called from script"],
    "return redis.error_reply('MY error')": "MY error",
    "return {map={a={set={b=true}}}}": [b"a", [b"b"]],
    "return {{big_number='12345678901234567890'}, {verbatim_string={format='txt', string='a'}}}": [
        b"12345678901234567890",
        b"a",
    ],
    "#!lua\nreturn #redis.call('time')": 2,
    "return redis.sha1hex('')": b"da39a3ee5e6b4b0d3255bfef95601890afd80709",
    "return {struct.unpack('dLc0', struct.pack('dLc0', 7, 2, 'ab'))}": [7, b"ab", 19],
    "return struct.pack('>hs<I3', -2, 'a', 1)": b"\xff\xfea\0\1\0\0",
    """return cjson.encode(cjson.decode('{"é/":[1.5,null,true,[]]}'))""": (
        r'{"é\/":[1.5,null,true,{}]}'.encode()
    ),
    "return cmsgpack.pack({1, -1, -33, 200, 2^32, 1.5, 0.1, 'a', {}, {k=false}}, nil)": bytes.fromhex(
        "9a 01 ff d0df ccc8 cf0000000100000000 ca3fc00000 cb3fb999999999999a a161 90 81a16bc2 c0"
    ),
    "return {cmsgpack.unpack(cmsgpack.pack({-300, {('x'):rep(40)}}, 2^40, true))}": [
        [-300, [b"x" * 40]],
        2**40,
        1,
    ],
    "return cmsgpack.unpack(cmsgpack.pack({a={[5]='b'}})).a[5]": b"b",
    "return {cmsgpack.unpack_one(cmsgpack.pack(7, 8, 9), 1)}": [2, 8],
    "return {bit.bor(1, 2, 4), bit.lshift(1, 31), bit.arshift(-8, 1), bit.tohex(255, -2)}": [
        7,
        -(2**31),
        -4,
        b"FF",
    ],
}
FAILURES = {
    "error('no')": "ERR user_script:1: no script: ",
    "redis.call('lpop', 'k')": ", on @user_script:1.",
    "redis.pcall('get', 'other')": "CROSSSLOT",
    "cmsgpack.unpack('\\146\\1')": "Missing bytes in input",
    "redis.call('eval', 'return 1', 0)": "not allowed from script",
    "redis.call('get', {})": "must be strings or integers",
    "x = 1": "Attempt to modify a readonly table",
    "(": "ERR Error compiling script",
}


@pytest.fixture(scope="module", autouse=True)
def _never_busy() -> Iterator[None]:
    with (
        closing(interpreter.Interpreter(count(step=60).__next__)) as own,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(scripting, "INTERPRETER", own)
        patch.setattr(interpreter, "CPU_SECONDS", 10.0)
        yield


@pytest.fixture
async def cluster() -> AsyncIterator[RedisCluster]:
    async with redis_cluster(redis_scripts=True) as running:
        yield running


async def test_scripts_convert_values_and_have_their_libraries(redis: RedisClient) -> None:
    assert {script: await redis(["EVAL", script, "1", "k", "a"]) for script in RESULTS} == RESULTS


async def test_a_script_that_fails_writes_nothing(redis: RedisClient) -> None:
    for script, error in FAILURES.items():
        assert error in await redis(["EVAL", f"redis.call('set', 'k', 1); {script}", "1", "k"])
        assert await redis("GET k") is None
    assert "read-only" in await redis(["EVAL_RO", "redis.call('del', 'k')", "1", "k"])
    assert "CROSSSLOT" in await redis(["EVAL", "return 1", "2", "a", "b"])


LONG_START = "for i = 1, 100 do redis.call('incr', 'k') end\n"
"""After it, commands whose replies are discarded travel together."""


async def test_a_long_script_gets_each_reply_that_it_uses(redis: RedisClient) -> None:
    for script in (
        "return redis.call('get', 'k')",
        "redis.call('ping') local value = redis.call('get', 'k')\nreturn value",
        "redis.call('set', 'k',\nredis.call('get', 'k'))\nreturn redis.call('get', 'k')",
        "local function get() return redis.call('get', 'k') end\nget()\nlocal value = get()\nreturn value",
        "for value in redis.call, 'get', 'k' do redis.log() return value end",
        "return (('get k'):gsub('(.+) (.+)', redis.call))",
        "redis.call('append', 'k', ('x'):rep(999))\nreturn redis.call('getrange', 'k', 0, 2)",
        "pcall(function() redis.call('lpop', 'k') redis.call('del', 'k') end)\nreturn redis.call('get', 'k')",
    ):
        assert await redis(["EVAL", LONG_START + script, "1", "k"]) == b"100", script
        await redis("DEL k")
    assert await redis.pipeline(["EVAL", LONG_START, "1", "k"], "GET k") == [None, b"100"]


async def test_a_long_script_ends_at_its_first_failed_command(redis: RedisClient) -> None:
    for rest in (
        "return 1",
        "error('later')",
        "redis.call('get', 'elsewhere')",
        "while true do pcall(redis.call, 'ping') end",
        "while true do redis.pcall('ping') end",
        "while true do redis.call('ping') end",
    ):
        error = await redis(["EVAL", f"{LONG_START}redis.call('lpop', 'k')\n{rest}", "1", "k"])
        assert (error[:9], error[-15:]) == ("WRONGTYPE", "@user_script:2."), rest
        assert await redis("GET k") is None


async def test_a_short_script_has_the_same_outcome_however_often_it_has_run(redis):
    script = "redis.call('incr', KEYS[1])\nredis.call(ARGV[1], KEYS[1])\nreturn ARGV[1]"
    errors = set()
    for run in range(1, 21):
        assert await redis(["EVAL", script, "1", "k", "incr"]) == b"incr"
        errors.add(await redis(["EVAL", script, "1", "k", "lpop"]))
        assert await redis("GET k") == b"%d" % (2 * run)
    [error] = errors
    assert (error[:9], error[-15:]) == ("WRONGTYPE", "@user_script:2.")


@pytest.mark.parametrize("version", [2, 3])
async def test_a_returned_call_has_the_result_of_one_whose_reply_passes_through_lua(redis, version):
    await redis.pipeline(f"HELLO {version}", "SET {k}s text", f"SET {{k}}n {2**63 - 1}", "ZADD {k}z 0.5 m")
    calls = [
        *(["get", "{k}s"], ["get", "{k}none"], ["strlen", "{k}s"], ["pttl", "{k}none"], ["type", "{k}s"]),
        *(["incrby", "{k}n", "0"], ["set", "{k}s", "text"], ["set", "{k}s", "x", "nx"], ["lpop", "{k}s"]),
        *(["zscore", "{k}z", "m"], ["zrange", "{k}z", "0", "-1", "withscores"], ["mget", "{k}none", "{k}s"]),
        *(["get", "elsewhere"], ["nothing"], []),
    ]
    for start in ("", "redis.setresp(3)", "redis.call('lpop', '{k}s')\n"):
        for call in calls * 2:
            returned, passed = [
                await redis(["EVAL", f"{start} return {result}", "1", "{k}", *call])
                for result in ("redis.call(unpack(ARGV))", "(redis.call(unpack(ARGV)))")
            ]
            if isinstance(passed, str):  # An error, which ends with the script's digest.
                returned, passed = returned.partition(" script: ")[0], passed.partition(" script: ")[0]
            assert returned == passed, (start, call)


async def test_a_returned_call_that_fails_undoes_the_script(redis):
    script = "redis.call('set', KEYS[1], 1)\nreturn redis.call('lpop', KEYS[1])"
    for _ in range(20):
        assert (await redis(["EVAL", script, "1", "k"])).startswith("WRONGTYPE")
        assert await redis("GET k") is None


async def test_each_run_of_a_script_has_random_numbers_of_its_own(redis):
    script = "local first = math.random(1e9) math.randomseed(1) return {first, math.random(1e9)}"
    firsts, seconds = zip(*await redis.pipeline(*[["EVAL", script, "0"]] * 5), strict=True)
    assert (len(set(firsts)) > 2, len(set(seconds))) == (True, 1)


async def test_a_script_takes_and_returns_more_than_a_pipe_holds(redis):
    assert await redis(["EVAL", "return ARGV[1] .. 'y'", "0", "x" * 300_000]) == b"x" * 300_000 + b"y"


@pytest.mark.parametrize("seed", range(3))
async def test_pipelined_scripts_keep_the_order_of_their_hash_tags_and_messages(seed):
    script = "local n = redis.call('incr', ARGV[1]) redis.call('publish', 'news', ARGV[2]) return n"
    random, counts = Random(seed), Counter()
    async with redis_cluster(3, redis_scripts=True) as cluster:
        redis, subscriber = await cluster.connect("n1"), await cluster.connect("n1")
        await subscriber("SUBSCRIBE news")
        digest = await redis(["SCRIPT", "LOAD", script])
        commands, expected = [], []
        for number in range(100):
            tag = f"{{{random.randrange(8)}}}"
            counts[tag] += 1
            expected.append(counts[tag])
            by_script = ["EVALSHA", digest, "1", f"{tag}{number}", f"{tag}count", str(number)]
            commands.append(by_script if random.random() < 0.8 else ["INCR", f"{tag}count"])
        assert await redis.pipeline(*commands) == expected
        messages = [each[-1].encode() for each in commands if each[0] == "EVALSHA"]
        assert [(await subscriber.receive())[2] for _ in messages] == messages


async def test_a_read_overtakes_the_scripts_of_other_connections(cluster):
    clients = [await cluster.connect() for _ in range(3)]
    script = ["EVAL", "return redis.call('incr', KEYS[1])", "1", "k"]
    for client in clients:
        await client(script)
    *writers, reader = redis_connections(cluster.servers["n1"])
    for writer in writers:
        writer.data_received(encode(script, 2))
    reader.data_received(b"GET k\r\n")
    *counts, read = [await client.receive() for client in clients]
    assert (sorted(counts), read) == ([4, 5], b"3")


async def test_a_script_behind_a_postponed_one_publishes_although_its_client_has_left(cluster, monkeypatch):
    redis, subscriber = await cluster.connect(), await cluster.connect()
    await subscriber("SUBSCRIBE news")
    scripts = ["return ('x'):rep(9000)", "redis.call('publish', 'news', redis.call('incr', KEYS[1]))"]
    await redis.pipeline(*[["SCRIPT", "LOAD", each] for each in scripts])
    clients, incr = redis_listener_of(cluster.servers["n1"]).clients, COMMANDS[b"incr"].run
    connection = clients.by_id[await redis("CLIENT ID")]
    monkeypatch.setattr(COMMANDS[b"incr"], "run", lambda *args: connection.abort() or incr(*args))
    monkeypatch.setattr(clients.budget, "used", clients.budget.limit)
    redis.send(["EVAL_RO", scripts[0], "1", "a"], ["EVAL", scripts[1], "1", "b"])
    assert await redis.until_closed() == []
    monkeypatch.undo()
    assert await subscriber.receive() == [b"message", b"news", b"1"]


async def test_a_script_with_undeclared_keys_writes_and_publishes_once(cluster: RedisCluster) -> None:
    redis, subscriber = await cluster.connect(), await cluster.connect()
    await subscriber("SUBSCRIBE news")
    script = """
        redis.call('publish', 'news', redis.call('incr', KEYS[1]))
        for i = 1, 20 do redis.call('incr', '{k} %\\255' .. i) end
        return {#KEYS, #ARGV}"""
    assert await redis(["EVAL", script, "1", "k"]) == [1, 0]
    assert await redis(["MGET", "k", b"{k} %\xff20"]) == [b"1", b"1"]
    await redis("PUBLISH news end")
    assert [(await subscriber.receive())[2] for _ in range(2)] == [b"1", b"end"]


async def test_a_script_computes_with_the_keys_that_it_derives(redis: RedisClient) -> None:
    script = """
        local n = 1 while redis.call('exists', KEYS[1] .. n) == 1 do n = n + 1 end
        redis.call('set', KEYS[1] .. n, 1) return n"""
    call: list[str | bytes] = ["EVAL", script, "1", "{k}"]
    replies = await redis.pipeline("MULTI", *[call] * 12, "EXEC")
    assert replies[-1] == list(range(1, 13))


async def test_a_script_needs_a_colocated_database_for_unrelated_keys(redis: RedisClient) -> None:
    for call, keys in (("'get', 'a'", ["0"]), ("'get', 'a'", ["1", "b"]), ("'keys', '*'", ["1", "b"])):
        refusal = await redis(["EVAL", f"redis.pcall({call})", *keys])
        assert refusal.startswith("CROSSSLOT")
        assert 'colocate = true in [namespaces."@db0"]' in refusal


SCAN_ALL = """
    local cursor, pages, names = 0, 0, {}
    repeat
        local page = redis.call('scan', cursor, 'match', ARGV[1], 'type', ARGV[2])
        cursor, pages = tonumber(page[1]), pages + 1
        for _, name in ipairs(page[2]) do names[#names + 1] = name end
    until cursor == 0
    return {pages, names}"""


@pytest.mark.slow
@pytest.mark.parametrize("database", [0, 1])
async def test_a_script_without_keys_lists_and_changes_its_colocated_database(database: int) -> None:
    namespaces = {f"@db{database}": {"colocate": True}, "@db2": {"colocate": True}}
    names = [b"p:%d" % number for number in range(250)]
    async with redis_cluster(2, redis_scripts=True, namespaces=namespaces) as cluster:
        for node_id in ("n1", "n2"):
            redis = await cluster.connect(node_id)
            await redis.pipeline("SELECT 2", "SET p:other 1", f"SELECT {database}", "SADD set a")
            await redis(["MSET", *[each for name in names for each in (name, b"1")]])
            pages, scanned = await redis(["EVAL_RO", SCAN_ALL, "0", "[ps]*", "string"])
            assert (pages, sorted(scanned)) == (3, sorted(names))
            script = """
                redis.call('del', unpack(redis.call('keys', 'p:*'))) redis.call('incr', 'new')
                local left = redis.call('keys', '*') table.sort(left) return left"""
            assert await redis(["EVAL", script, "0"]) == [b"new", b"set"]
            assert sorted(await redis("KEYS *")) == [b"new", b"set"]
        assert await redis("GET new") == b"2"


async def test_a_deletion_by_a_script_covers_the_copies_that_the_primary_has_evicted() -> None:
    async with redis_cluster(2, redis_scripts=True, namespaces={"@db1": {"colocate": True}}) as cluster:
        redis, key = await cluster.connect("n1"), "@db1:p:1"
        await redis.pipeline("SELECT 1", "MSET p:1 old p:2 old")
        nodes = list(map(cluster.node, cluster.servers))
        next(each for each in nodes if each.ownership.is_primary(key)).shard.part(key).evict(key)
        assert await redis(["EVAL", "return redis.call('del', unpack(redis.call('keys', 'p:*')))", "0"]) == 1
        assert not any(each.shard.holds(key) for each in nodes)


async def test_keys_are_counted_but_not_listed_while_a_snapshot_is_being_read() -> None:
    async with redis_cluster(redis_scripts=True, namespaces={"@db1": {"colocate": True}}) as cluster:
        redis, node = await cluster.connect(), cluster.node("n1")
        await redis.pipeline("SELECT 1", "SET key 1")
        node.serve_restored(0)
        replies = await redis.pipeline("SCAN 0", "KEYS *", ["EVAL", "return redis.call('keys', '*')", "0"])
        assert all(str(each).startswith("LOADING") for each in replies)
        assert await redis("DBSIZE") == 1
        node.end_restoring()
        assert await redis("KEYS *") == [b"key"]


async def test_a_script_that_one_node_has_run_is_known_to_all() -> None:
    async with redis_cluster(2, redis_scripts=True) as cluster:
        first, second = await cluster.connect("n1"), await cluster.connect("n2")
        digest = await first(["EVAL", "return redis.sha1hex(ARGV[1])", "0", "return redis.sha1hex(ARGV[1])"])
        assert await second(["EVALSHA", digest, "0", "return redis.sha1hex(ARGV[1])"]) == digest


async def test_a_script_sees_neither_the_host_nor_earlier_scripts(redis: RedisClient) -> None:
    for name in ("python", "io", "debug", "package", "require", "load", "loadstring", "dofile", "getfenv"):
        assert "nonexistent global" in await redis(["EVAL", f"return {name}", "0"])
    assert "bytecode is not allowed" in await redis(["EVAL", "\x1b", "0"])
    assert await redis(["EVAL", "return type(cjson.encode) .. type(os.exit)", "0"]) == b"functionnil"
    script = """
        local seen = rawget(_G, 'mark') or string.mark or redis.mark or getmetatable('') or getmetatable(_G)
        rawset(_G, 'mark', 1) string.mark = 1 redis.mark = 1
        return seen"""
    assert await redis.pipeline(["EVAL", script, "0"], ["EVAL", script, "0"]) == [None, None]


@pytest.mark.slow
async def test_limits_end_only_the_script(redis: RedisClient, monkeypatch: pytest.MonkeyPatch) -> None:
    before = Counter(scripting.RUNS)
    assert "not enough memory" in await redis(["EVAL", "return #('x'):rep(1e4):rep(4e3)", "0"])
    with monkeypatch.context() as patch:
        patch.setattr(interpreter, "CPU_SECONDS", 0.01)
        for work in (LONG_LOOP, "for i = 1, 1e4 do redis.pcall('get', 'k') end"):
            script = f"redis.call('set', 'k', 1) pcall(function() {work} end)"
            assert await redis(["EVAL", script, "1", "k"]) == "ERR the script exceeded its 10 ms of CPU time"
    assert await redis(["EVAL", "return redis.call('exists', 'k')", "1", "k"]) == 0
    await redis("EVAL error() 0")
    assert Counter(scripting.RUNS) - before == {"memory_limit": 1, "time_limit": 2, "ok": 1, "error": 1}


@pytest.mark.slow
def test_slow_scripts_get_a_share_of_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interpreter, "CPU_SECONDS", 0.01)
    monkeypatch.setattr(interpreter, "FAST_SECONDS", -0.001)
    now = 0.0
    with closing(interpreter.Interpreter(lambda: now)) as lua:
        for pause, error in ((0, "CPU time"), (0, "BUSY"), (60, "CPU time")):
            now += pause
            with pytest.raises(Error, match=error):
                lua.run(LONG_LOOP.encode(), [], [], 2, lambda *_: None)
        assert lua.run(b"return 1", [], [], 2, lambda *_: None, "another account") == b":1\r\n"


def test_five_scripts_in_a_row_may_each_take_their_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interpreter, "FAST_SECONDS", -interpreter.CPU_SECONDS)
    with closing(interpreter.Interpreter(lambda: 0.0)) as lua:
        for _ in range(5):
            lua.run(b"return", [], [], 2, lambda *_: None)
        with pytest.raises(Error, match="BUSY"):
            lua.run(b"return", [], [], 2, lambda *_: None)


async def test_the_time_in_lua_counts_for_a_transaction(
    redis: RedisClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "CPU_SECONDS", 0.03)
    script = ["EVAL", "for i = 1, 1e7 do end", "1", "k"]
    replies = await redis.pipeline("MULTI", "INCR k", *[script] * 30, "EXEC")
    assert "a transaction must take at most" in replies[-1]
    assert await redis("GET k") is None


async def test_a_loaded_script_runs_at_any_node_and_in_multi() -> None:
    async with redis_cluster(2, redis_scripts=True) as cluster:
        first, second = await cluster.connect("n1"), await cluster.connect("n2")
        digest = (await first(["SCRIPT", "LOAD", "return redis.call('incr', KEYS[1])"])).decode()
        call = f"EVALSHA {digest} 1 k"
        assert (await second.pipeline("MULTI", call, "INCR k", "EXEC"))[-1] == [1, 2]
        assert await first.pipeline(call, "KEYS *", f"SCRIPT EXISTS {digest} 0") == [3, [b"k"], [1, 0]]
        assert await first("SCRIPT FLUSH") == b"OK"
        assert all(reply.startswith("NOSCRIPT") for reply in (await first(call), await second(call)))


@pytest.mark.slow
async def test_a_script_outlasts_a_flush_a_full_cache_and_the_nodes_that_had_it() -> None:
    async with redis_cluster(2, redis_scripts=True, max_memory="1MiB") as cluster:
        first, second = await cluster.connect("n1"), await cluster.connect("n2")
        digest = await first(["SCRIPT", "LOAD", "return 7"])
        await first.pipeline("FLUSHALL", *(f"SET k{number} {'v' * 20_000}" for number in range(100)))
        assert await second(["EVALSHA", digest, "0"]) == 7
        await cluster.remove("n1")
        await cluster.add("n3")
        await cluster.remove("n2")
        assert await (await cluster.connect("n3"))(["SCRIPT", "EXISTS", digest]) == [1]


async def test_the_cluster_keeps_a_bounded_amount_of_loaded_scripts() -> None:
    async with redis_cluster(2, redis_scripts=True) as cluster:
        first, second = await cluster.connect("n1"), await cluster.connect("n2")
        digests = [await first(["SCRIPT", "LOAD", f"return {n}".ljust(250_000)]) for n in range(18)]
        assert await second(["SCRIPT", "EXISTS", digests[0], digests[-1]]) == [0, 1]


async def test_a_node_without_the_setting_runs_no_script() -> None:
    async with redis_cluster() as cluster:
        await cluster.add("n2", redis_scripts=True)
        without, other = await cluster.connect("n1"), await cluster.connect("n2")
        assert await without("EVAL return 0") == scripting.DISABLED
        assert "EXECABORT" in (await without.pipeline("MULTI", "EVAL return 0", "EXEC"))[-1]
        replies = await other.pipeline(*[f"EVAL return 1 k{number}" for number in range(10)])
        assert any("redis_scripts" in str(reply) for reply in replies)


async def test_a_script_publishes_unless_it_fails() -> None:
    async with redis_cluster(redis_scripts=True) as cluster:
        redis, subscriber = await cluster.connect(), await cluster.connect()
        await subscriber("SUBSCRIBE results")
        assert "oops" in await redis(["EVAL", "redis.call('publish', 'results', 'no') error('oops')", "0"])
        assert await redis(["EVAL", "return redis.call('publish', 'results', 'yes')", "0"]) == 0
        assert await subscriber.receive() == [b"message", b"results", b"yes"]


async def test_a_script_fails_if_its_message_is_too_large() -> None:
    async with redis_cluster(redis_scripts=True, max_value_bytes=100) as cluster:
        redis = await cluster.connect()
        assert "max_value_bytes" in await redis(
            ["EVAL", "redis.call('publish', 'c', ARGV[1])", "0", bytes(101)]
        )


async def test_the_interpreter_runs_before_the_first_script() -> None:
    scripting.INTERPRETER.close()
    async with redis_cluster(redis_scripts=True):
        assert is_interpreter_running()
