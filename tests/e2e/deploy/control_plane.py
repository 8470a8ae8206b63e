"""A real Kubernetes control plane: etcd, the API server and the controllers of StatefulSets.

There is no kubelet, so no container runs. A thread reports each pod as ready in its place.
"""

import json
import os
import shutil
import ssl
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
import yaml

from cacheservice.testing import free_port, wait_until
from tests.certificates import Authority
from tests.e2e.deploy.rendering import Object

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl")
SECONDS = 240
MISSING_TAG = "missing"
"""Pods whose image has this tag never become ready."""
_TOKEN = "administrator"
# Ready for so long that minReadySeconds has passed.
_READY = {"type": "Ready", "status": "True", "lastTransitionTime": "2020-01-01T00:00:00Z"}


class ControlPlane:
    """Calls the API server, directly or through programs."""

    def __init__(self, folder: Path, address: str, ca: str) -> None:
        self._address = address
        self._tls = ssl.create_default_context(cafile=ca)
        self.kubeconfig = folder / "kubeconfig"
        config = {
            "clusters": [{"name": "test", "cluster": {"server": address, "certificate-authority": ca}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "users": [{"name": "test", "user": {"token": _TOKEN}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(yaml.safe_dump(config))
        self.kubeconfig.chmod(0o600)
        self._environment = {**os.environ, "KUBECONFIG": str(self.kubeconfig), "HOME": str(folder)}
        self.pod_counts: defaultdict[str, list[int]] = defaultdict(list)
        """The number of ready pods in each namespace, after each change of a pod."""

    def call(self, path: str, method: str = "GET", body: Object | None = None) -> Any:
        """Returns the response. Raises HTTPError for any status but success."""
        with self._open(path, method, body) as response:
            return json.load(response)

    def run(self, *command: str | Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(command, env=self._environment, capture_output=True, text=True, timeout=SECONDS)

    def is_up(self) -> bool:
        try:
            return bool(self.call("/api/v1/namespaces/default"))
        except OSError:
            return False

    def report_pods_ready(self) -> None:
        """Watches all pods until the API server ends."""
        ready: defaultdict[str, set[str]] = defaultdict(set)
        # Without a version, the API server waits for a progress report that etcd 3.4.16 does not send.
        watch = "/api/v1/pods?watch=true&resourceVersion=0"
        with suppress(OSError, HTTPException), self._open(watch) as events:
            for event in map(json.loads, events):
                assert event["type"] != "ERROR", event
                pod = event["object"]
                namespace, name = pod["metadata"]["namespace"], pod["metadata"]["name"]
                if pod["spec"]["containers"][0]["image"].endswith(f":{MISSING_TAG}"):
                    continue
                if event["type"] == "ADDED":
                    with suppress(HTTPError):  # The pod may be gone.
                        status = {"status": {"phase": "Running", "conditions": [_READY]}}
                        self.call(f"/api/v1/namespaces/{namespace}/pods/{name}/status", "PATCH", status)
                elif event["type"] == "DELETED":
                    ready[namespace].discard(name)
                elif pod["status"]["phase"] == "Running":
                    ready[namespace].add(name)
                self.pod_counts[namespace].append(len(ready[namespace]))

    def _open(self, path: str, method: str = "GET", body: Object | None = None) -> Any:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {_TOKEN}", "Content-Type": kind}
        data = None if body is None else json.dumps(body).encode()
        request = Request(self._address + path, data, headers, method=method)
        try:
            return urlopen(request, context=self._tls, timeout=SECONDS)
        except HTTPError as error:
            error.close()
            raise


@contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    """Starts one with its files and logs in the folder. Skips the test if a program is not on the PATH."""
    if missing := [name for name in PROGRAMS if shutil.which(name) is None]:
        pytest.skip(f"{', '.join(missing)} not installed (`make tools` gets them from conda-forge)")
    tls = Authority().issue(folder)
    (folder / "tokens.csv").write_text(f"{_TOKEN},administrator,1,system:masters\n")
    etcd, peers, port = f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}", free_port()
    plane = ControlPlane(folder, f"https://127.0.0.1:{port}", str(tls.ca))
    with ExitStack() as stack:

        def start(program: str, **flags: object) -> subprocess.Popen[bytes]:
            command = [program, *(f"--{name.replace('_', '-')}={value}" for name, value in flags.items())]
            with (folder / f"{program}.log").open("wb") as log:
                process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(process.kill)
            return process

        start(
            "etcd",
            data_dir=folder / "etcd",
            listen_client_urls=etcd,
            advertise_client_urls=etcd,
            listen_peer_urls=peers,
        )
        api_server = start(
            "kube-apiserver",
            etcd_servers=etcd,
            bind_address="127.0.0.1",
            advertise_address="127.0.0.1",
            endpoint_reconciler_type="none",
            secure_port=port,
            tls_cert_file=tls.cert,
            tls_private_key_file=tls.key,
            token_auth_file=folder / "tokens.csv",
            service_account_issuer="test",
            service_account_key_file=tls.key,
            service_account_signing_key_file=tls.key,
            service_cluster_ip_range="10.0.0.0/24",
        )
        wait_until(plane.is_up, "the API server answers", SECONDS)
        start(
            "kube-controller-manager",
            kubeconfig=plane.kubeconfig,
            controllers="statefulset,garbagecollector",
            leader_elect="false",
            secure_port=0,
        )
        kubelet = Thread(target=plane.report_pods_ready)
        kubelet.start()
        stack.callback(kubelet.join)
        stack.callback(api_server.kill)
        yield plane
