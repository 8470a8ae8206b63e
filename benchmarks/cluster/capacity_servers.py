"""What the capacity benchmark compares stubs with, besides Valkey."""

import json
import socket
from pathlib import Path

import redis

from benchmarks.harness.production import HOST, Setting, System, Valkey, wait_until
from benchmarks.harness.servers import program


class Bare(System):
    """grpc-go's server over a map, which is part of the generator's program."""

    def __init__(self, setting: Setting, folder: Path, port: int, generator: Path) -> None:
        super().__init__(setting, folder, port)
        self._generator, self._ports = generator, range(port, port + setting.nodes)

    def start(self) -> None:
        for port in self._ports:
            self.spawn(["env", "GOMAXPROCS=1", str(self._generator), str(port)])

    def wait(self) -> None:
        wait_until(lambda: all(map(_is_open, self._ports)), "the bare servers do not start", 30)


class Envoy(Valkey):
    """Envoy's Redis proxy in front of a running cluster. The CPU time of both counts."""

    def __init__(self, valkey: Valkey, port: int) -> None:
        super().__init__(valkey.setting, valkey.folder, port)
        self._valkey, self._program = valkey, program("envoy")

    def start(self) -> None:
        (self.folder / "envoy.json").write_text(json.dumps(_envoy_config(self.port, self._valkey.port)))
        self.spawn([self._program, "-c", "envoy.json", "--concurrency", "1", "--disable-hot-restart"])
        self.pids += self._valkey.pids
        self.servers = self._valkey.servers

    def wait(self) -> None:
        with redis.Redis(port=self.port, protocol=2, **self.redis_options) as client:
            wait_until(client.ping, "Envoy does not start", 60)


def _is_open(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def _envoy_config(port: int, valkey_port: int) -> dict:
    def typed(kind: str, **fields: object) -> dict:
        return {
            "name": kind,
            "typed_config": {"@type": f"type.googleapis.com/envoy.extensions.{kind}", **fields},
        }

    def at(port: int) -> dict:
        return {"address": {"socket_address": {"address": HOST, "port_value": port}}}

    own = {"certificate_chain": {"filename": "node.crt"}, "private_key": {"filename": "node.key"}}
    tls = {"tls_certificates": [own], "validation_context": {"trusted_ca": {"filename": "ca.crt"}}}
    proxy = typed(
        "filters.network.redis_proxy.v3.RedisProxy",
        stat_prefix="s",
        settings={"op_timeout": "10s"},
        prefix_routes={"catch_all_route": {"cluster": "valkey"}},
    )
    front = typed(
        "transport_sockets.tls.v3.DownstreamTlsContext",
        common_tls_context=tls,
        require_client_certificate=True,
    )
    cluster = {
        "name": "valkey",
        "lb_policy": "CLUSTER_PROVIDED",
        "cluster_type": typed("clusters.redis.v3.RedisClusterConfig") | {"name": "envoy.clusters.redis"},
        "transport_socket": typed("transport_sockets.tls.v3.UpstreamTlsContext", common_tls_context=tls),
        "load_assignment": {
            "cluster_name": "valkey",
            "endpoints": [{"lb_endpoints": [{"endpoint": at(valkey_port)}]}],
        },
    }
    listener = at(port) | {"filter_chains": [{"filters": [proxy], "transport_socket": front}]}
    return {"static_resources": {"listeners": [listener], "clusters": [cluster]}}
