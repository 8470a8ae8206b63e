"""Scaling, upgrades, rollbacks and adding volumes, on a real control plane, with Helm 3 and 4 and kustomize.

All are parts of one test, so that parallel workers do not each start a control plane.
"""

import shutil
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cacheservice.testing import wait_until
from tests.e2e.deploy.control_plane import MISSING_TAG, SECONDS, ControlPlane, control_plane
from tests.e2e.deploy.rendering import CHART, K8S, Object, Tool, imported
from tests.effort import SOAK

NAME = "cacheservice"
VOLUMES = "persistence.enabled=true"
# The control plane has no cert-manager.
PRODUCTION = (f"--values={CHART}/values-production.yaml", "--set=tls.secretName=own")
Command = tuple[str | Path, ...]


class Installation:
    """A namespace of its own, and the commands that an operator runs there."""

    def __init__(self, plane: ControlPlane, namespace: str, helm: str) -> None:
        plane.call("/api/v1/namespaces", "POST", {"metadata": {"name": namespace}})
        self._plane = plane
        self._core = f"/api/v1/namespaces/{namespace}"
        self._sets = f"/apis/apps/v1/namespaces/{namespace}/statefulsets"
        self.attempt = plane.run
        self.pod_counts = plane.pod_counts[namespace]
        self.helm: Command = (helm, "--namespace", namespace)
        self.kubectl: Command = ("kubectl", "--namespace", namespace)
        self.add_volumes: Command = (K8S / "add-volumes.sh", namespace, NAME)

    def upgrade(self, values: str = "") -> Command:
        return (*self.helm, "upgrade", "--install", NAME, CHART, f"--set={values}")

    def run(self, *command: str | Path) -> None:
        done = self.attempt(*command)
        assert done.returncode == 0, f"{command}: {done.stderr}"

    def refused(self, *command: str | Path) -> str:
        done = self.attempt(*command)
        assert done.returncode != 0, f"{command}: {done.stdout}"
        return done.stderr

    def scale(self, replicas: int) -> None:
        self.run(*self.kubectl, "scale", f"statefulset/{NAME}", f"--replicas={replicas}")
        self.wait_for_pods(replicas)

    def wait_for_pods(self, count: int) -> None:
        wait_until(lambda: self.pod_counts[-1:] == [count], f"{self._core} has {count} ready pods", SECONDS)

    def listed(self, resource: str) -> dict[str, Object]:
        path = self._sets if resource == "statefulsets" else f"{self._core}/{resource}"
        return {each["metadata"]["name"]: each for each in self._plane.call(path)["items"]}

    def state(self) -> tuple[int, str]:
        """The number of replicas, and the setting that the tests change."""
        spec = self.listed("statefulsets")[NAME]["spec"]
        return spec["replicas"], self.variables(spec["template"])["CACHESERVICE_POLICY"]

    def variables(self, pod: Object) -> dict[str, str]:
        """Those with which the pod's container would start now."""
        [container] = pod["spec"]["containers"]
        maps = [each | {"kind": "ConfigMap"} for each in self.listed("configmaps").values()]
        return imported(container, maps) | {each["name"]: each.get("value", "") for each in container["env"]}

    def wait_for_memory(self, *sizes: str) -> None:
        """Waits until the pods would start with these values of memory_limit."""

        def found() -> tuple[str, ...]:
            return tuple(
                self.variables(pod)["CACHESERVICE_MEMORY_LIMIT"] for pod in self.listed("pods").values()
            )

        wait_until(lambda: found() == sizes, f"the pods of {self._core} have {sizes}", SECONDS)

    def check_volumes_were_added(self, pods: int, since: int) -> None:
        assert min(self.pod_counts[since:]) == pods
        assert self.listed("statefulsets").keys() == {NAME}
        found = self.listed("pods")
        assert found.keys() == {f"{NAME}-{ordinal}" for ordinal in range(pods)}
        for name, pod in found.items():
            claim = {"name": "data", "persistentVolumeClaim": {"claimName": f"data-{name}"}}
            assert claim in pod["spec"]["volumes"]


def upgrades_and_rollbacks_keep_a_scaled_set(here: Installation) -> None:
    here.run(*here.upgrade())
    here.scale(5)
    here.run(*here.upgrade("settings.policy=lfu"))
    assert here.state() == (5, "lfu")
    here.scale(4)
    here.run(*here.helm, "rollback", NAME, "1")
    assert here.state() == (4, "lru")
    # Upgrades that cannot be completed change nothing.
    assert "outside Helm" in here.refused(*here.upgrade("settings.policy=lfu,replicas=7"))
    assert "add-volumes.sh" in here.refused(*here.upgrade(f"settings.policy=lfu,{VOLUMES}"))
    assert here.state() == (4, "lru")


def old_pods_outlast_failed_upgrades(here: Installation, install: Command, roll_back: Command) -> None:
    here.run(*install)
    here.scale(4)
    before = here.variables(here.listed("pods")[f"{NAME}-0"])
    size = before["CACHESERVICE_MEMORY_LIMIT"]
    larger = (*install, "--set=memory=4Gi,persistence.checkSize=false")
    # Kubernetes refuses the StatefulSet, and accepts all other objects.
    assert "Invalid value" in here.refused(*larger, "--set=podLabels.team=a b")
    here.wait_for_memory(*[size] * 4)
    here.run(*larger, f"--set=image.tag={MISSING_TAG}")
    here.wait_for_memory(*[size] * 3, "4096Mi")
    here.run(*here.kubectl, "delete", f"pod/{NAME}-0")
    here.wait_for_memory(*[size] * 3, "4096Mi")
    assert here.variables(here.listed("pods")[f"{NAME}-0"]) == before
    here.run(*roll_back)
    here.wait_for_memory(*[size] * 4)
    here.wait_for_pods(4)
    assert here.state() == (4, "lru")


def helm_rolls_a_failed_upgrade_back(here: Installation) -> None:
    old_pods_outlast_failed_upgrades(
        here, (*here.upgrade(), *PRODUCTION), (*here.helm, "rollback", NAME, "1")
    )


def kubectl_rolls_a_failed_upgrade_back(here: Installation) -> None:
    apply = ("sh", "-c", '"$@" | kubectl apply -f -', "sh", *here.helm, "template", NAME, CHART, *PRODUCTION)
    install = (*apply, "--kube-version=1.34.0")
    old_pods_outlast_failed_upgrades(here, install, install)


def a_number_in_the_values_counts_only_when_it_changes(here: Installation) -> None:
    here.run(*here.upgrade("replicas=3"))
    here.run(*here.upgrade("replicas=2"))
    assert here.state() == (2, "lru")
    # Helm alone owns the field, so omitting it would reset it.
    here.run(*here.upgrade())
    assert here.state() == (2, "lru")
    here.run(*here.upgrade("replicas=3"))
    here.scale(4)
    here.run(*here.upgrade("replicas=3,settings.policy=lfu"))
    assert here.state() == (4, "lfu")
    done = here.attempt(*here.upgrade("replicas=5"))
    # Helm 3 takes the field back. Helm 4 cannot, and must not have applied the other change.
    assert here.state() == ((4, "lfu") if "outside Helm" in done.stderr else (5, "lru")), done.stderr


def an_installation_that_would_never_be_ready_is_refused(here: Installation) -> None:
    journal = f"{VOLUMES},settings.namespaces.cart.journal=write"
    for values in (journal, f"{VOLUMES},settings.consistency=strict,replicas=2"):
        assert "--set replicas=3" in here.refused(*here.upgrade(values))
    three = f"{journal},settings.initial_pods={{0,1,2}}"
    assert "Raise replicas" in here.refused(*here.upgrade(f"{three},replicas=2"))
    here.run(*here.upgrade(three), "--dry-run=server")
    here.run(*here.upgrade(f"{journal},replicas=3"))
    here.run(*here.upgrade(f"{journal},replicas=1"))
    assert here.state() == (1, "lru")


def orphaned_pods_are_kept(here: Installation) -> None:
    here.run(*here.upgrade())
    here.scale(3)
    here.run(*here.kubectl, "delete", f"statefulset/{NAME}", "--cascade=orphan")
    assert "has no volume" in here.refused(*here.upgrade(VOLUMES))
    here.run(*here.upgrade())
    assert here.state() == (3, "lru")


def helm_adds_volumes_to_a_scaled_set(here: Installation) -> None:
    here.run(*here.upgrade())
    here.scale(2)
    since = len(here.pod_counts) - 1
    assert "run this again" in here.refused(*here.add_volumes, *here.upgrade("persistence.enable=true"))
    here.run(*here.add_volumes, *here.upgrade(VOLUMES))
    here.check_volumes_were_added(2, since)
    assert "size=4Gi" in here.refused(*here.upgrade(f"{VOLUMES},persistence.size=8Gi"))
    here.run(*here.upgrade(f"{VOLUMES},persistence.size=4096Mi"))
    assert here.state() == (2, "lru")


def kustomize_adds_volumes_and_scaling_retains_them(here: Installation) -> None:
    here.run(*here.kubectl, "apply", "-k", K8S / "overlays/production")
    here.scale(3)
    since = len(here.pod_counts) - 1
    here.run(*here.add_volumes, *here.kubectl, "apply", "-k", K8S / "overlays/snapshots")
    here.check_volumes_were_added(3, since)
    # The highest pod is replaced, too.
    here.run(*here.kubectl, "delete", f"pod/{NAME}-2")
    wait_until(lambda: len(here.listed("pods")) == 3, "the pod is replaced", SECONDS)
    here.scale(0)
    claims = [claim["metadata"] for claim in here.listed("persistentvolumeclaims").values()]
    assert len(claims) == 3
    # The garbage collector deletes claims that have their pod as an owner.
    assert not any("ownerReferences" in claim or "deletionTimestamp" in claim for claim in claims)


def test_operators_scale_upgrade_roll_back_and_add_volumes(tool: Tool, tmp_path: Path) -> None:
    helm_3, helm_4 = tool("helm"), shutil.which("helm")
    if helm_4 is None or not subprocess.check_output([helm_4, "version", "--short"]).startswith(b"v4."):
        pytest.skip("Helm 4 is not installed (`make tools` gets it from conda-forge)")
    scenarios: list[tuple[Callable[[Installation], None], str]] = [
        (helm_adds_volumes_to_a_scaled_set, helm_4),
        (kustomize_adds_volumes_and_scaling_retains_them, helm_4),
        (upgrades_and_rollbacks_keep_a_scaled_set, helm_3),
        (upgrades_and_rollbacks_keep_a_scaled_set, helm_4),
        (a_number_in_the_values_counts_only_when_it_changes, helm_4),
        (an_installation_that_would_never_be_ready_is_refused, helm_4),
        (orphaned_pods_are_kept, helm_4),
        (helm_rolls_a_failed_upgrade_back, helm_4),
        (kubectl_rolls_a_failed_upgrade_back, helm_4),
    ]
    if SOAK:
        scenarios += [
            (helm_rolls_a_failed_upgrade_back, helm_3),
            (a_number_in_the_values_counts_only_when_it_changes, helm_3),
            (an_installation_that_would_never_be_ready_is_refused, helm_3),
        ]
    with control_plane(tmp_path) as plane, ThreadPoolExecutor(len(scenarios)) as pool:
        running = [
            pool.submit(scenario, Installation(plane, f"test-{number}", helm))
            for number, (scenario, helm) in enumerate(scenarios)
        ]
        if failures := [error for each in running if (error := each.exception())]:
            raise BaseExceptionGroup("scenarios failed", failures)
