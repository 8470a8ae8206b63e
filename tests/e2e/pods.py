"""A StatefulSet of the chart or the manifests without Kubernetes: each pod is a process.

A pod has a network address of its own, and the environment and the memory limit that its container would
have. It finds the others by DNS, and starts, stops and is replaced by the rules of Kubernetes. Only where
pods merely wait, before they are stopped and after they are ready, time passes faster.
"""

import itertools
import os
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from ipaddress import ip_address
from pathlib import Path
from types import TracebackType
from typing import Any

import grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from cacheservice.testing import NodeProcess, wait_until
from cacheservice.testing.memory_group import MemoryGroup
from tests.e2e.deploy.rendering import (
    Object,
    built_no_trim,
    image_variables,
    memory_limit,
    of_kind,
    the_pod,
    variables,
)
from tests.e2e.dns import Dns
from tests.e2e.memory_group import require_memory_groups
from tests.e2e.network import OBSERVER, NetworkOfHosts, require_privileges

HASTE = 10
"""How much faster time passes where pods merely wait."""
READY_SECONDS = 60.0
_PROBE_SECONDS = 2.0
_START = """
mount --bind "$1" /etc/resolv.conf
echo $$ > "$2"
network="$3"
shift 3
exec nsenter --net="$network" -- "$@"
"""
_numbers = itertools.count()


class Pod(NodeProcess):
    """A pod that exists, on some machine; `host` is the number of its address."""

    def __init__(self, cluster: Kubernetes, name: str, objects: Sequence[Object], **facts: str) -> None:
        self.host = cluster.free_hosts.popleft()
        self.ip = cluster.network.ip(self.host)
        self.ips = cluster.network.ips(self.host)
        self.machine = facts["spec.nodeName"]
        number = next(_numbers)
        self.memory = MemoryGroup(f"cs{os.getpid()}p{number}", memory_limit(objects))
        template, container = the_pod(objects)
        self.namespace = facts["metadata.namespace"]
        self.labels = template["metadata"]["labels"]
        self._grace_seconds = template["spec"]["terminationGracePeriodSeconds"]
        self._pause_seconds = container["lifecycle"]["preStop"]["sleep"]["seconds"] / HASTE
        self._probe = container["readinessProbe"]["grpc"]
        facts |= {"metadata.name": name, "status.podIP": self.ip}
        folder = cluster.folder / f"{number}"
        folder.mkdir()
        resolver = folder / "resolv.conf"
        resolver.write_text(cluster.resolver_of(facts["metadata.namespace"]))
        network = f"/run/netns/{cluster.network.namespace(self.host)}"
        joining = (str(resolver), str(self.memory.processes), network)
        environment = image_variables() | {"LD_PRELOAD": str(cluster.preloaded)} | variables(objects, **facts)
        self.volume = cluster.folder / f"data-{name}.{self.namespace}"
        """Outlives the pod, like a volume claim."""
        if "CACHESERVICE_DATA_DIR" in environment:
            self.volume.mkdir(exist_ok=True)
            environment["CACHESERVICE_DATA_DIR"] = str(self.volume)
        secrets = {each["name"]: each["secret"] for each in template["spec"]["volumes"] if "secret" in each}
        for mount in (each for each in container["volumeMounts"] if each["name"] in secrets):
            for variable, path in environment.items():
                if os.path.dirname(path) == mount["mountPath"]:
                    secret = cluster.secret(secrets[mount["name"]]["secretName"])
                    environment[variable] = str(secret / os.path.basename(path))
        self._inside = ("unshare", "--mount", "sh", "-ec", _START, "sh", *joining)
        super().__init__(
            folder,
            name,
            prefix=self._inside,
            listen=None,
            source=cluster.source,
            variables=environment,
        )

    @property
    def is_ready(self) -> bool:
        """Whether the pod's readiness probe succeeds."""
        address = f"{f'[{self.ip}]' if ':' in self.ip else self.ip}:{self._probe['port']}"
        with grpc.insecure_channel(address) as channel:
            request = HealthCheckRequest(service=self._probe["service"])
            health: Any = HealthStub(channel)
            try:
                answer = health.Check(request, timeout=_PROBE_SECONDS)
            except grpc.RpcError:
                return False
        return bool(answer.status == HealthCheckResponse.SERVING)

    def execute(self, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Runs `cacheservice` in the pod, and within its memory limit, as `kubectl exec` does."""
        command = [*self._inside, sys.executable, "-m", "cacheservice", *arguments]
        return subprocess.run(command, input=stdin, capture_output=True, env=self._environment, timeout=300)

    def terminate(self) -> int:
        """Stops it as Kubernetes does, and returns its exit code: -9 if it took longer than it may."""
        time.sleep(self._pause_seconds)
        self.signal(signal.SIGTERM)
        try:
            return self.process.wait(self._grace_seconds - self._pause_seconds)
        except subprocess.TimeoutExpired:
            self.kill()
            return self.process.returncode


class StatefulSet:
    """The pods of one installation, by their ordinals."""

    def __init__(
        self, cluster: Kubernetes, objects: Sequence[Object], replicas: int, namespace: str, machines: int
    ) -> None:
        self.pods: dict[int, Pod] = {}
        self.longest_stop_seconds = 0.0
        self._cluster = cluster
        self._namespace = namespace
        self._machines = machines
        self.objects = objects
        [found] = of_kind(objects, "StatefulSet")
        self._name = found["metadata"]["name"]
        [headless] = [each for each in of_kind(objects, "Service") if each["spec"].get("clusterIP") == "None"]
        self._service = service = f"{headless['metadata']['name']}.{namespace}.svc.cluster.local"
        cluster.dns.names[service] = lambda: cluster.selected(namespace, headless["spec"]["selector"])
        cluster.sets.append(self)
        # All at a time: podManagementPolicy is Parallel.
        for ordinal in range(replicas):
            self.create(ordinal)

    @property
    def addresses(self) -> list[str]:
        return [self._cluster.network.address(pod.host) for pod in self.pods.values()]

    def create(self, ordinal: int) -> Pod:
        """Starts a pod, on the machine that its ordinal leads to."""
        pod = Pod(
            self._cluster,
            f"{self._name}-{ordinal}",
            self.objects,
            **{
                "metadata.namespace": self._namespace,
                "metadata.labels['apps.kubernetes.io/pod-index']": str(ordinal),
                "spec.nodeName": f"machine-{ordinal % self._machines}",
            },
        )
        for ip in pod.ips:
            self._cluster.dns.pointers[ip_address(ip).reverse_pointer] = (
                f"{self._name}-{ordinal}.{self._service}"
            )
        self.pods[ordinal] = pod
        return pod

    def wait_ready(self, seconds: float = READY_SECONDS) -> None:
        """Waits until all pods are ready, and know each other."""
        names = {pod.node_id for pod in self.pods.values()}
        for pod in self.pods.values():
            self.wait_for(pod, seconds)
        for pod in self.pods.values():
            wait_until(lambda pod=pod: pod.alive() == names, f"{pod.node_id} sees {names}")  # type: ignore[misc]

    def delete(self, ordinal: int) -> int:
        """Stops a pod, and returns its exit code."""
        pod = self.pods[ordinal]
        began = time.monotonic()
        code = pod.terminate()
        self.longest_stop_seconds = max(self.longest_stop_seconds, time.monotonic() - began)
        self._forget(ordinal)
        return code

    def crash(self, machine: str) -> list[int]:
        """Kills all pods of a machine at the same time, and returns their ordinals."""
        lost = [ordinal for ordinal, pod in self.pods.items() if pod.machine == machine]
        for ordinal in lost:
            self.pods[ordinal].signal(signal.SIGKILL)
        for ordinal in lost:
            self.pods[ordinal].kill()
            self._forget(ordinal)
        return lost

    def roll_out(
        self,
        objects: Sequence[Object],
        *,
        ready_within: float = READY_SECONDS,
        on_ready: Callable[[], None] = lambda: None,
    ) -> list[int]:
        """Replaces all pods, the highest ordinal first, each when the one before is available.

        Returns the exit codes of those that were replaced. Calls `on_ready` after each.
        """
        self.objects = objects
        [found] = of_kind(objects, "StatefulSet")
        codes = []
        for ordinal in sorted(self.pods, reverse=True):
            codes.append(self.delete(ordinal))
            self.wait_for(self.create(ordinal), ready_within)
            time.sleep(found["spec"]["minReadySeconds"] / HASTE)
            on_ready()
        return codes

    def close(self) -> None:
        for ordinal in list(self.pods):
            self.pods[ordinal].kill()
            self._forget(ordinal)

    def wait_for(self, pod: Pod, seconds: float) -> None:
        """Waits until the pod is ready."""

        def is_ready() -> bool:
            assert pod.process.poll() is None, f"{pod.node_id} ended:\n{pod.log.read_text()}"
            return pod.is_ready

        wait_until(is_ready, f"{pod.node_id} is ready", seconds)

    def _forget(self, ordinal: int) -> None:
        pod = self.pods.pop(ordinal)
        self._cluster.free_hosts.append(pod.host)
        pod.memory.close()


class Kubernetes:
    """A simulated Kubernetes cluster, with DNS and `hosts` pod addresses. Use it as a context manager.

    The test is skipped where it cannot be made.
    """

    def __init__(
        self,
        folder: Path,
        hosts: int = 6,
        *,
        ipv6: bool = False,
        dual_stack: bool = False,
        source: Path | None = None,
    ) -> None:
        """`source` is a folder with another build of the package, for all pods."""
        require_privileges()
        require_memory_groups()
        self.folder = folder
        self.source = source
        self.preloaded = built_no_trim(folder)
        self.sets: list[StatefulSet] = []
        self.free_hosts = deque(range(1, hosts + 1))
        """The addresses that no pod has, in the order in which new ones get them."""
        with ExitStack() as stack:
            self.network = NetworkOfHosts(hosts, ipv6=ipv6, dual_stack=dual_stack)
            stack.callback(self.network.close)
            self.dns = stack.enter_context(Dns(self.network.ip(OBSERVER)))
            self._stack = stack.pop_all()

    def __enter__(self) -> Kubernetes:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stack.close()

    def install(
        self, objects: Sequence[Object], replicas: int = 3, namespace: str = "shop", machines: int = 9
    ) -> StatefulSet:
        """Creates the pods, spread over so many machines; does not wait for them."""
        made = StatefulSet(self, objects, replicas, namespace, machines)
        self._stack.callback(made.close)
        return made

    def secret(self, name: str) -> Path:
        """The folder with the files of a Secret, which the test provides."""
        return self.folder / f"secret-{name}"

    def selected(self, namespace: str, selector: dict[str, str]) -> list[str]:
        """The addresses of the pods that a Service selects, of whichever installation."""
        pods = [pod for each in self.sets for pod in list(each.pods.values()) if pod.namespace == namespace]
        return [ip for pod in pods if selector.items() <= pod.labels.items() for ip in pod.ips]

    def resolver_of(self, namespace: str) -> str:
        """/etc/resolv.conf of the pods in a namespace."""
        domain = "svc.cluster.local"
        server = self.network.ip(OBSERVER)
        return f"nameserver {server}\nsearch {namespace}.{domain} {domain}\noptions ndots:5\n"
