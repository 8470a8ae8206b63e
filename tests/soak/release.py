"""The chart with the recommended values, installed in the simulated Kubernetes of tests/e2e/pods.py.

This adds what that lacks: the Service, the Secrets, and cert-manager. Each follows the rendered objects.
"""

import json
import re
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from tests.certificates import Authority
from tests.e2e.deploy.rendering import CHART, Object, Tool, charted, of_kind, variables
from tests.e2e.network import OBSERVER
from tests.e2e.pods import HASTE, Kubernetes, Pod
from tests.e2e.resp.balancer import balancer

NAME, NAMESPACE = "cacheservice", "shop"
MAX_MEMORY_MIB = 32
"""The only value that differs from the recommended ones, so that the cache is full within seconds."""
WAIT_SECONDS = 150.0
"""Limit of every wait for something that must happen."""
_IMPORTS = (
    "import sys; sys.dont_write_bytecode = False; import cacheservice.cli.main, cacheservice.server.running"
)


class Release:
    """The pods and their Service. All methods return when Kubernetes would report that they are done."""

    def __init__(self, stack: ExitStack, folder: Path, tool: Tool, helm_flags: Sequence[str] = ()) -> None:
        """Installs the chart. `stack` removes it."""
        folder.mkdir()
        self._tool, self._helm_flags = tool, helm_flags
        self.kubernetes = stack.enter_context(Kubernetes(folder, hosts=7))
        objects = self._render()
        self.server_name = variables(objects)["CACHESERVICE_TLS_SERVER_NAME"]
        self.cluster_id = variables(objects)["CACHESERVICE_CLUSTER_ID"]
        self.client_secret = self.kubernetes.secret(f"{NAME}-client")
        self.ip = self.kubernetes.network.ip(OBSERVER)
        """Of the Service, and of the DNS server."""
        for secret in of_kind(objects, "Secret"):
            (files := self.kubernetes.secret(secret["metadata"]["name"])).mkdir()
            for name, text in secret["stringData"].items():
                (files / name).write_text(text)
        self._authority = Authority()
        self._certificates = [each["spec"] for each in of_kind(objects, "Certificate")]
        self.issue_certificates()

        self.kubernetes.dns.names[f"{NAME}.{NAMESPACE}.svc.cluster.local"] = lambda: [self.ip]
        self._endpoints: dict[int, list[str]] = {}
        [service] = [each for each in of_kind(objects, "Service") if each["metadata"]["name"] == NAME]
        for port in (each["port"] for each in service["spec"]["ports"]):
            stack.enter_context(balancer(self._endpoints.setdefault(port, []), (self.ip, port)))

        [stateful_set] = of_kind(objects, "StatefulSet")
        self.replicas = len(variables(objects)["CACHESERVICE_INITIAL_PODS"].split(","))
        """The recommended number of pods."""
        self._min_ready_seconds = stateful_set["spec"]["minReadySeconds"] / HASTE
        # The image comes with bytecode, and its pods write none.
        subprocess.run([sys.executable, "-c", _IMPORTS], check=True)
        self._set = self.kubernetes.install(objects, 0, NAMESPACE)
        self.pods = self._set.pods
        self.start(range(self.replicas))

    def start(self, ordinals: Iterable[int]) -> None:
        """Creates pods, all at once."""
        for pod in [self._set.create(ordinal) for ordinal in ordinals]:
            self._set.wait_for(pod, WAIT_SECONDS)
            for port, endpoints in self._endpoints.items():
                endpoints.append(f"tcp://{pod.ip}:{port}")

    def stop(self, ordinals: Sequence[int]) -> None:
        """Deletes pods, all at once."""
        for ordinal in ordinals:
            self._remove_endpoints(self.pods[ordinal])
        with ThreadPoolExecutor() as threads:
            codes = dict(zip(ordinals, threads.map(self._set.delete, ordinals), strict=True))
        assert not any(codes.values()), f"pods did not stop in order; their exit codes are {codes}"

    def roll(self, ordinals: Iterable[int]) -> None:
        """Replaces pods as a rolling update does."""
        for ordinal in sorted(ordinals, reverse=True):
            self.stop([ordinal])
            self.start([ordinal])
            time.sleep(self._min_ready_seconds)

    def scale(self, replicas: int) -> None:
        """Like `kubectl scale`."""
        self.start(range(len(self.pods), replicas))
        self.stop(range(replicas, len(self.pods)))

    def crash(self, ordinal: int) -> None:
        """Kills a pod, which stays away until `start`."""
        pod = self.pods[ordinal]
        self._set.crash(pod.machine)
        self._remove_endpoints(pod)

    def issue_certificates(self) -> None:
        """Gives each Secret a new certificate. Like the kubelet, this replaces all its files at once."""
        for spec in (each for each in self._certificates if not each.get("isCA")):
            files = Path(tempfile.mkdtemp(prefix="certificate-", dir=self.kubernetes.folder))
            self._authority.issue(files, *spec.get("dnsNames") or [spec["commonName"]])
            (link := files.with_suffix(".link")).symlink_to(files)
            link.replace(self.kubernetes.secret(spec["secretName"]))

    def presents_current_certificate(self) -> bool:
        """Whether all pods do, on the ports of the Service."""
        issued = ssl.PEM_cert_to_DER_cert((self.kubernetes.secret(f"{NAME}-nodes") / "tls.crt").read_text())
        addresses = [(pod.ip, port) for pod in self.pods.values() for port in self._endpoints]
        # Without a client certificate, `status` would warn of refused handshakes.
        context = ssl.create_default_context(cafile=self.client_secret / "ca.crt")
        context.load_cert_chain(self.client_secret / "tls.crt", self.client_secret / "tls.key")

        def presented(address: tuple[str, int]) -> bytes | None:
            with (
                socket.create_connection(address, WAIT_SECONDS) as plain,
                context.wrap_socket(plain, server_hostname=self.server_name) as connection,
            ):
                return connection.getpeercert(binary_form=True)

        return all(presented(each) == issued for each in addresses)

    def run(self, *arguments: str, stdin: bytes = b"", tolerated: bytes = b"") -> bytes:
        """Returns the output of a `cacheservice` command in the first pod.

        The command must succeed, or fail with an error that contains `tolerated`.
        """
        done = self.pods[min(self.pods)].execute(*arguments, stdin=stdin)
        assert done.returncode == 0 or (tolerated and tolerated in done.stderr), (
            f"{arguments}: {done.stdout[-2_000:]!r} {done.stderr.decode()}"
        )
        return done.stdout

    def status(self) -> Any:
        """Returns what `cacheservice status --json` prints in the first pod."""
        done = self.pods[min(self.pods)].execute("status", "--json")
        assert done.stdout, f"status: {done.stderr.decode()}"
        return json.loads(done.stdout)

    def is_full(self) -> bool:
        """Whether, by their metrics, all pods have used nearly all memory for entries that can be evicted."""
        return all(map(_is_full, self.pods.values()))

    def logged(self, pattern: str) -> list[str]:
        """The matches of a regular expression in the logs of all pods that have ever run."""
        logs = sorted(self.kubernetes.folder.glob("*/*.log"))
        return [f"{log}: {line}" for log in logs for line in re.findall(pattern, log.read_text())]

    def _render(self) -> list[Object]:
        values = (
            "--values",
            str(CHART / "values-production.yaml"),
            "--set",
            f"maxMemory={MAX_MEMORY_MIB}MiB",
        )
        return charted(self._tool, *values, *self._helm_flags, release=NAME)

    def _remove_endpoints(self, pod: Pod) -> None:
        for port, endpoints in self._endpoints.items():
            endpoints.remove(f"tcp://{pod.ip}:{port}")


def _is_full(pod: Pod) -> bool:
    with urlopen(f"http://{pod.ip}:7710/metrics", timeout=WAIT_SECONDS) as response:
        metrics = response.read().decode()
    gauges = dict(re.findall(r'(?m)^cacheservice_store_(size|limit)_bytes\S*"\(shared\)"\S* (\S+)', metrics))
    return float(gauges["size"]) >= 0.9 * float(gauges["limit"])
