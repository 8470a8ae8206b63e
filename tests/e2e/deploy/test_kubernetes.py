"""The manifests and the Helm chart: valid by the API's own schemas, and consistent with the code."""

import os
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from cacheservice.server.auth.rules import Rules
from cacheservice.server.config import MAX_CONNECTIONS, MiB, Settings
from cacheservice.server.diagnostics.readiness import LIVENESS, READINESS
from cacheservice.server.process.memory import SLACK_BYTES
from cacheservice.server.process.sizing import LUA_BYTES, max_memory_for_limit
from cacheservice.util.address import split_address
from tests.e2e.deploy.rendering import (
    CHART,
    K8S,
    Object,
    Tool,
    charted,
    kustomized,
    memory_limit,
    of_kind,
    settings,
    the_pod,
    variables,
    with_prefix,
)
from tests.e2e.deploy.schemas import NEWEST, OLDEST, validate

STOP_SECONDS = 10
"""What a node may take to stop when it has drained: it says so to others, and finishes its requests."""
DRAINED_BYTES_A_SECOND = 2 * MiB
"""Of memory that small entries occupy, under full load; `make bench NAME=moving` measures it."""
LONGEST_DRAIN_SECONDS = 3600
"""What the setting allows."""

RENDERED: dict[str, Callable[[Tool], list[Object]]] = {
    "base": lambda tool: kustomized(tool, K8S / "base"),
    "tls": lambda tool: kustomized(tool, K8S / "tls"),
    "dev": lambda tool: kustomized(tool, K8S / "overlays/dev"),
    "production": lambda tool: kustomized(tool, K8S / "overlays/production"),
    "snapshots": lambda tool: kustomized(tool, K8S / "overlays/snapshots"),
    "chart": charted,
    "chart, dev": lambda tool: charted(tool, "--values", str(CHART / "values-dev.yaml")),
    "chart, TLS": lambda tool: charted(tool, "--set", "tls.enabled=true"),
    "chart, snapshots": lambda tool: charted(tool, "--set", "persistence.enabled=true"),
    "chart, 1 MiB": lambda tool: charted(tool, "--set", "maxMemory=1MiB"),
    "chart, 40 GiB": lambda tool: charted(tool, "--set", "maxMemory=40GiB"),
    "chart, buffers": lambda tool: charted(tool, "--set", "settings.max_buffer_memory=1GiB"),
}
WITH_TLS = ("tls", "chart, TLS")


@pytest.fixture(scope="module", params=RENDERED)
def objects(request: pytest.FixtureRequest, tool: Tool) -> list[Object]:
    return RENDERED[request.param](tool)


@pytest.fixture(scope="module", params=WITH_TLS)
def with_tls(request: pytest.FixtureRequest, tool: Tool) -> list[Object]:
    return RENDERED[request.param](tool)


@pytest.mark.parametrize("version", [OLDEST, NEWEST])
def test_manifests_pass_strict_validation(objects: list[Object], version: str) -> None:
    assert {"PodDisruptionBudget", "Service", "ServiceAccount", "StatefulSet"} <= {
        found["kind"] for found in objects
    }
    validate(objects, version)


def test_selectors_find_the_pods(objects: list[Object]) -> None:
    labels = the_pod(objects)[0]["metadata"]["labels"].items()
    selectors = [found["spec"]["selector"] for found in of_kind(objects, "Service")]
    for kind, field in (
        ("PodDisruptionBudget", "selector"),
        ("StatefulSet", "selector"),
        ("NetworkPolicy", "podSelector"),
    ):
        selectors += [found["spec"][field]["matchLabels"] for found in of_kind(objects, kind)]
    for selector in selectors:
        assert selector
        assert selector.items() <= labels


def test_pods_are_spread_over_machines_and_zones(objects: list[Object]) -> None:
    pod = the_pod(objects)[0]
    constraints = pod["spec"]["topologySpreadConstraints"]
    over = {constraint["topologyKey"] for constraint in constraints}
    assert over == {"kubernetes.io/hostname", "topology.kubernetes.io/zone"}
    for constraint in constraints:
        assert constraint["maxSkew"] == 1
        assert constraint["labelSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()


def test_a_pod_knows_who_and_where_it_is(objects: list[Object]) -> None:
    zone = {"metadata.labels['topology.kubernetes.io/zone']": "zone-1"}
    found = settings(objects, **zone)
    assert (found.node_id, found.failure_domain, found.zone) == ("cacheservice-0", "node-1", "zone-1")
    assert settings(objects).zone == ""
    third = {"metadata.name": "cacheservice-2", "metadata.labels['apps.kubernetes.io/pod-index']": "2"}
    assert settings(objects, **third).ordinal == 2
    assert found.cluster_id == "shop.cacheservice-headless"


@pytest.mark.parametrize(("ip", "address"), [("10.0.0.1", "10.0.0.1:7700"), ("fd00::1", "[fd00::1]:7700")])
def test_a_pod_advertises_an_address_of_either_family(objects: list[Object], ip: str, address: str) -> None:
    found = settings(objects, **{"status.podIP": ip})
    assert found.advertise == address
    assert found.listen == "[::]:7700"


def test_the_seeds_are_the_headless_service_that_lists_pods_before_they_are_ready(
    objects: list[Object],
) -> None:
    [headless] = [found for found in of_kind(objects, "Service") if found["spec"].get("clusterIP") == "None"]
    assert headless["spec"]["publishNotReadyAddresses"] is True
    name = headless["metadata"]["name"]
    [stateful_set] = of_kind(objects, "StatefulSet")
    assert stateful_set["spec"]["serviceName"] == name
    assert settings(objects).seeds == (f"{name}:{headless['spec']['ports'][0]['port']}",)


def test_probes_ask_for_what_the_server_serves(objects: list[Object]) -> None:
    _, container = the_pod(objects)
    asked = {probe: container[probe]["grpc"] for probe in ("startupProbe", "livenessProbe", "readinessProbe")}
    assert {probe: grpc["service"] for probe, grpc in asked.items()} == {
        "startupProbe": LIVENESS,
        "livenessProbe": LIVENESS,
        "readinessProbe": READINESS,
    }
    chosen = settings(objects)
    _, port = split_address(chosen.health_listen or chosen.listen)
    assert {grpc["port"] for grpc in asked.values()} == {port}
    assert port in {port["containerPort"] for port in container["ports"]}


def test_times_follow_from_the_memory(objects: list[Object]) -> None:
    template, container = the_pod(objects)
    sleep_seconds = container["lifecycle"]["preStop"]["sleep"]["seconds"]
    chosen = settings(objects)
    grace_seconds = template["spec"]["terminationGracePeriodSeconds"]
    assert grace_seconds > sleep_seconds + chosen.drain_seconds + STOP_SECONDS
    most = max(chosen.max_memory, (chosen.memory_limit or 0) - SLACK_BYTES - LUA_BYTES)
    assert chosen.drain_seconds >= min(LONGEST_DRAIN_SECONDS, most / DRAINED_BYTES_A_SECOND)
    [stateful_set] = of_kind(objects, "StatefulSet")
    assert stateful_set["spec"]["minReadySeconds"] == 10, "unlike the limits, it delays empty pods too"
    assert chosen.warmup_timeout_seconds >= 2 * chosen.drain_seconds


def test_the_container_has_memory_for_all_that_a_node_may_take(objects: list[Object]) -> None:
    resources = the_pod(objects)[1]["resources"]
    assert resources["requests"]["memory"] == resources["limits"]["memory"]
    limit = memory_limit(objects)
    if settings(objects).memory_limit is not None:
        assert settings(objects).memory_limit == limit
        return
    tls_cert = variables(objects).get("CACHESERVICE_TLS_CERT")
    ports = {
        "tls_cert": tls_cert,
        "redis_listen": settings(objects).redis_listen,
        "max_connections": MAX_CONNECTIONS,
    }
    chosen = settings(objects).model_copy(update=ports)
    assert chosen.max_memory <= max_memory_for_limit(chosen, limit) <= chosen.max_memory + 64 * MiB


def test_a_production_pod_caches_in_more_than_half_of_its_memory(tool: Tool) -> None:
    objects = charted(tool, "--values", str(CHART / "values-production.yaml"))
    assert 0.9 * settings(objects).max_memory > 0.55 * memory_limit(objects)


def test_runs_as_nobody_in_particular(objects: list[Object]) -> None:
    template, container = the_pod(objects)
    assert template["spec"]["securityContext"]["runAsNonRoot"] is True
    assert template["spec"]["securityContext"]["runAsUser"] > 0
    context = container["securityContext"]
    assert context["readOnlyRootFilesystem"] is True
    assert context["allowPrivilegeEscalation"] is False
    assert context["capabilities"]["drop"] == ["ALL"]


def test_applying_the_manifests_again_does_not_reset_the_number_of_pods(tool: Tool) -> None:
    for name in ("base", "tls", "dev", "production"):
        [stateful_set] = of_kind(RENDERED[name](tool), "StatefulSet")
        assert "replicas" not in stateful_set["spec"], name


def test_a_pod_has_a_volume_of_its_own_only_for_snapshots(
    objects: list[Object], request: pytest.FixtureRequest
) -> None:
    [stateful_set] = of_kind(objects, "StatefulSet")
    claims = [claim["metadata"]["name"] for claim in stateful_set["spec"].get("volumeClaimTemplates", ())]
    template, container = the_pod(objects)
    folder = settings(objects).data_dir
    if "snapshots" not in request.node.callspec.params["objects"]:
        assert (claims, folder) == ([], None)
        return
    mounts = {mount["name"]: Path(mount["mountPath"]) for mount in container["volumeMounts"]}
    assert [mounts[name] for name in claims] == [folder]
    assert template["spec"]["securityContext"]["fsGroup"] > 0  # Else only root may write there.
    retention = stateful_set["spec"]["persistentVolumeClaimRetentionPolicy"]
    assert retention == {"whenDeleted": "Retain", "whenScaled": "Retain"}


def test_a_changed_setting_replaces_the_pods(tool: Tool, tmp_path: Path) -> None:
    """Their template names the ConfigMap, whose name follows from its content."""
    change = "{name: cacheservice, behavior: merge, literals: [CACHESERVICE_POLICY=lfu]}"
    (tmp_path / "kustomization.yaml").write_text(
        f"resources: [{_from(tmp_path, K8S / 'base')}]\nconfigMapGenerator: [{change}]\n"
    )
    before, after = RENDERED["base"](tool), kustomized(tool, tmp_path)
    assert (settings(before).policy, settings(after).policy) == ("lru", "lfu")
    assert settings(after).max_memory == settings(before).max_memory
    assert the_pod(before)[0] != the_pod(after)[0]


def test_with_a_prefix_everything_has_names_of_its_own(tool: Tool, tmp_path: Path) -> None:
    """As docs/operations/kubernetes.md describes a second installation. Also its secrets, which the
    certificates of both would else take from each other."""
    prefixed, plain = with_prefix(tool, tmp_path, "blue", K8S / "components/tls"), RENDERED["tls"](tool)
    assert {found["metadata"]["name"][:5] for found in prefixed} == {"blue-"}
    _check_names(prefixed)
    _check_apart(prefixed, plain)


def _from(folder: Path, other: Path) -> str:
    return os.path.relpath(other, folder.resolve())


def _check_names(objects: list[Object]) -> None:
    """Each name that one object has of another one is that one's."""
    names = {kind: {found["metadata"]["name"] for found in of_kind(objects, kind)} for kind in _NAMED}
    assert split_address(settings(objects).seeds[0])[0] in names["Service"]
    secrets = {found["spec"]["secretName"] for found in of_kind(objects, "Certificate")}
    assert _secret_of_pods(objects) in secrets
    assert _secret_of_pods(objects, "access") == of_kind(objects, "Secret")[0]["metadata"]["name"]
    assert secrets == names["Certificate"]
    for found in of_kind(objects, "Certificate"):
        assert found["spec"]["issuerRef"]["name"] in names["Issuer"]
    authorities = [found["spec"]["ca"] for found in of_kind(objects, "Issuer") if "ca" in found["spec"]]
    assert {authority["secretName"] for authority in authorities} <= secrets


def _secret_of_pods(objects: list[Object], name: str = "tls") -> str:
    template, _ = the_pod(objects)
    [secret] = [volume["secret"] for volume in template["spec"]["volumes"] if volume["name"] == name]
    return str(secret["secretName"])


_NAMED = ("Service", "Certificate", "Issuer")


def test_the_names_of_two_releases_do_not_collide(tool: Tool) -> None:
    """In one namespace, both with TLS."""
    one, other = (charted(tool, "--set", "tls.enabled=true", release=name) for name in ("one", "two"))
    for found in (one, other):
        _check_names(found)
    _check_apart(one, other)


def _check_apart(one: list[Object], other: list[Object]) -> None:
    names = [{(found["kind"], found["metadata"]["name"]) for found in each} for each in (one, other)]
    assert names[0].isdisjoint(names[1])
    assert settings(one).cluster_id != settings(other).cluster_id
    selector = of_kind(one, "Service")[0]["spec"]["selector"].items()
    assert not selector <= the_pod(other)[0]["metadata"]["labels"].items()


def test_installations_of_the_same_name_in_two_namespaces_are_two_clusters(objects: list[Object]) -> None:
    ids = {settings(objects, **{"metadata.namespace": name}).cluster_id for name in ("shop", "blog")}
    assert len(ids) == 2


@pytest.mark.parametrize(
    ("release", "values"),
    [
        (f"{'long.' * 10}one", "image.tag=1.0@sha256:0123456789abcdef"),
        ("2024", "image.tag=_" + "x" * 127),
        ("1e3", "tls.serverName=1e3,tls.secretName=0x10,clusterId=007"),
        ("no", "fullnameOverride=null,image.tag=20241231,priorityClassName=on"),
    ],
)
def test_odd_names_make_valid_manifests(tool: Tool, release: str, values: str) -> None:
    """Also those that YAML takes for numbers, or for nothing."""
    objects = charted(tool, "--set", "tls.enabled=true", "--set-string", values, release=release)
    test_manifests_pass_strict_validation(objects, NEWEST)
    for found in objects:
        longest = 52 if found["kind"] == "StatefulSet" else 63
        name = found["metadata"]["name"]
        assert re.fullmatch(r"[a-z]([a-z0-9-]*[a-z0-9])?", name), name
        assert len(name) <= longest, f"its pods have a label with {name} and a hash, of 63 characters"
        for label in (found["metadata"]["labels"] | the_pod(objects)[0]["metadata"]["labels"]).values():
            assert re.fullmatch(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?", label), label
    assert settings(objects)


def test_nodes_have_their_certificate_and_the_probes_need_none(with_tls: list[Object]) -> None:
    _, container = the_pod(with_tls)
    known = variables(with_tls)
    names = {name.removeprefix("CACHESERVICE_").lower() for name in known if name.startswith("CACHESERVICE_")}
    assert names <= set(Settings.model_fields)
    secret = _secret_of_pods(with_tls)
    certificates = {found["spec"]["secretName"]: found["spec"] for found in of_kind(with_tls, "Certificate")}
    assert known["CACHESERVICE_TLS_SERVER_NAME"] in certificates[secret]["dnsNames"]
    assert set(certificates[secret]["usages"]) == {"server auth", "client auth"}
    [folder] = [mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == "tls"]
    files = {"ca": "ca.crt", "cert": "tls.crt", "key": "tls.key"}
    for name, file in files.items():
        assert known[f"CACHESERVICE_TLS_{name.upper()}"] == f"{folder}/{file}"


def test_the_certificate_of_clients_is_not_that_of_a_node(with_tls: list[Object]) -> None:
    [secret] = of_kind(with_tls, "Secret")
    assert variables(with_tls)["CACHESERVICE_ACCESS_FILE"] == "/access/access.toml"
    rules = Rules(secret["stringData"]["access.toml"])
    issued = {found["metadata"]["name"]: found["spec"] for found in of_kind(with_tls, "Certificate")}
    assert rules.is_node(issued["cacheservice-nodes"]["dnsNames"], "cacheservice-7")
    client = rules.caller([f"CN={issued['cacheservice-client']['commonName']}"], "")
    assert client is not None
    assert (client.role, client.write.allows("any")) == ("application", True)


def test_the_access_file_is_the_one_of_the_secret(tool: Tool) -> None:
    made = charted(tool, "--set", "tls.enabled=true,tls.accessSecret=rules")
    pod, container = the_pod(made)
    secrets = {
        volume.get("secret", {}).get("secretName"): volume["name"] for volume in pod["spec"]["volumes"]
    }
    folders = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    assert variables(made)["CACHESERVICE_ACCESS_FILE"] == f"{folders[secrets['rules']]}/access.toml"


def test_no_service_is_said_to_be_in_plaintext_with_tls(with_tls: list[Object]) -> None:
    ports = [port for service in of_kind(with_tls, "Service") for port in service["spec"]["ports"]]
    assert len(ports) == 2
    assert not [port for port in ports if "appProtocol" in port]
