"""The CLUSTER commands. They describe one shard with all slots, so that clients see each key once.

PUBSUB NUMSUB already counts the whole cluster, so GLIDE, which adds the nodes' answers, reports a multiple.
"""

from binascii import crc_hqx

from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.discovery.directory import MAX_NODES, Directory, Endpoint
from cacheservice.frontends.resp.discovery.probes import is_probing
from cacheservice.frontends.resp.registry import command
from cacheservice.resp.protocol import Error, Map, Reply, Verbatim

SLOTS = 16_384

_ONE_SHARD = (
    f"One shard, with up to {MAX_NODES} nodes. Refused to clients that "
    "[only probe](redis-protocol.md#clients-that-choose-their-mode)."
)


def _describe(connection: Connection, *, is_probe: bool = False) -> list[Endpoint]:
    """Returns the client's master and replicas. Clients take the refusal for that of a standalone Redis."""
    allowed = connection.port.settings.redis_cluster_clients
    if allowed == "none" or (allowed == "explicit" and (is_probe or is_probing(connection))):
        # Ruby's cluster client goes on to CLUSTER NODES only after these first words.
        prefix = "Unknown subcommand 'SHARDS', as for the " if is_probe else ""
        raise Error(
            f"ERR {prefix}unknown command 'CLUSTER' for this client, which would change its mode; "
            'redis_cluster_clients = "all" allows it'
        )
    described = Directory.of(connection).nodes_for(connection)
    # Jedis scans replicas too, and would see each key several times. It fails over through its startup nodes.
    return described[:1] if connection.labels.get("lib-name", "").startswith("jedis") else described


@command("cluster|slots", 2, _ONE_SHARD)
def slots(connection: Connection, _: list[bytes]) -> Reply:
    return [[0, SLOTS - 1, *([each.host, each.port, each.id, Map([])] for each in _describe(connection))]]


@command(
    "cluster|shards", 2, 'Needs `redis_cluster_clients = "all"`. Clients fall back to `SLOTS` or `NODES`.'
)
def shards(connection: Connection, _: list[bytes]) -> Reply:
    port = "port" if connection.port.settings.tls_cert is None else "tls-port"
    nodes = [
        Map(
            [
                *("id", each.id, port, each.port, "ip", each.host, "endpoint", each.host),
                *("role", "replica" if rank else "master", "replication-offset", 0, "health", "online"),
            ]
        )
        for rank, each in enumerate(_describe(connection, is_probe=True))
    ]
    return [Map(["slots", [0, SLOTS - 1], "nodes", nodes])]


@command("cluster|nodes", 2, _ONE_SHARD)
def nodes(connection: Connection, _: list[bytes]) -> Reply:
    described, directory = _describe(connection), Directory.of(connection)
    master, own = described[0], directory.own(connection)

    def line(node: Endpoint) -> str:
        head = f"{node.id} {node.host}:{node.port}@0 {'myself,' if node == own else ''}"
        if node == master:
            return f"{head}master - 0 0 1 connected 0-{SLOTS - 1}\n"
        return f"{head}slave{'' if node in directory.serving else ',fail'} {master.id} 0 0 1 connected\n"

    # Lettuce rejects a list without the node that has answered.
    return Verbatim("".join(map(line, dict.fromkeys([*described, own]))))


@command("cluster|info", 2, _ONE_SHARD)
def info(connection: Connection, _: list[bytes]) -> Reply:
    fields = {
        "state": "ok",
        "slots_assigned": SLOTS,
        "slots_ok": SLOTS,
        "slots_pfail": 0,
        "slots_fail": 0,
        "known_nodes": len(_describe(connection)),
        "size": 1,
        "current_epoch": 1,
        "my_epoch": 1,
    }
    return Verbatim("".join(f"cluster_{name}:{value}\r\n" for name, value in fields.items()))


@command("cluster|myid", 2, "Nodes that announce one address have one id.")
def myid(connection: Connection, _: list[bytes]) -> Reply:
    _describe(connection)
    return Directory.of(connection).own(connection).id


@command("cluster|keyslot", 3, "Redis's slot, which does not place the key.")
def keyslot(connection: Connection, args: list[bytes]) -> Reply:
    _describe(connection)
    tag, brace, _ = args[2].partition(b"{")[2].partition(b"}")
    return crc_hqx(tag if tag and brace else args[2], 0) % SLOTS
