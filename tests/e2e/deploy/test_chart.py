"""The Helm chart: what it has in common with the manifests, and what it does with values."""

import json
import shutil
import subprocess
from operator import itemgetter
from pathlib import Path

import pytest
import yaml

from cacheservice.server.config import Settings
from scripts.chart_schema import BOUNDS_FILE, CHOSEN_BY_CHART, FILE, chart_bounds, chart_schema
from tests.e2e.deploy.rendering import (
    CHART,
    K8S,
    Object,
    Tool,
    charted,
    helm,
    imported,
    kustomized,
    of_kind,
    overlaid,
    refusal,
    rules,
    settings,
    the_pod,
    variables,
)
from tests.e2e.deploy.schemas import validate

OWN_LABELS = ("app.kubernetes.io/managed-by", "app.kubernetes.io/version", "helm.sh/chart")


def compared(objects: list[Object]) -> dict[tuple[str, str], Object]:
    """The objects by kind and name, without what says only who made them, and where settings are."""
    found = json.loads(json.dumps([each for each in objects if each["kind"] != "ConfigMap"]))
    [stateful_set] = of_kind(found, "StatefulSet")
    stateful_set["metadata"].pop("annotations", None)
    _, container = the_pod(found)
    shared = {"CACHESERVICE_INITIAL_PODS": "0,1,2"} | imported(container, objects)
    container.pop("envFrom", None)
    own = {each["name"] for each in container["env"]}
    container["env"] += [{"name": name, "value": shared[name]} for name in shared.keys() - own]
    for field in ("env", "ports", "volumeMounts"):
        container[field].sort(key=itemgetter("name"))
    stateful_set["spec"]["template"]["spec"]["volumes"].sort(key=itemgetter("name"))
    for certificate in (each["spec"] for each in of_kind(found, "Certificate") if "dnsNames" in each["spec"]):
        # Only Helm knows the namespace.
        certificate["dnsNames"] = [name for name in certificate["dnsNames"] if ".shop" not in name]
    for each in found:
        each["metadata"].pop("namespace", None)
        for label in OWN_LABELS:
            each["metadata"].get("labels", {}).pop(label, None)
    return {(each["kind"], each["metadata"]["name"]): each for each in found}


@pytest.mark.parametrize(
    ("overlay", "arguments"),
    [
        ("overlays/production", []),
        ("overlays/dev", ["--values", str(CHART / "values-dev.yaml")]),
        ("overlays/snapshots", ["--set", "persistence.enabled=true"]),
        (
            "tls",
            ["--set", "tls.enabled=true,networkPolicy.enabled=false,metrics.enabled=false"],
        ),
    ],
)
def test_the_chart_and_the_manifests_make_the_same(tool: Tool, overlay: str, arguments: list[str]) -> None:
    by_helm, by_kustomize = compared(charted(tool, *arguments)), compared(kustomized(tool, K8S / overlay))
    assert by_helm.keys() == by_kustomize.keys()
    for key, made in by_helm.items():
        assert made == by_kustomize[key], key


@pytest.mark.parametrize("memory", ["143MiB", "300Mi", "4Gi", "40GiB"])
def test_both_derive_the_same_from_one_number(tool: Tool, tmp_path: Path, memory: str) -> None:
    size = tmp_path / "size"
    size.mkdir()
    (size / "kustomization.yaml").write_bytes(subprocess.check_output([K8S / "size.sh", memory]))
    by_helm = charted(tool, "--set", f"memory={memory}")
    assert compared(overlaid(tool, tmp_path, size)) == compared(by_helm)


def test_a_size_in_another_unit_is_refused() -> None:
    done = subprocess.run([K8S / "size.sh", "4G"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert "MiB or GiB" in done.stderr


def test_lint_finds_nothing(tool: Tool) -> None:
    done = helm(tool, "lint", "--strict", str(CHART))
    assert done.returncode == 0, done.stdout


def test_the_schema_knows_the_settings_of_this_version() -> None:
    assert json.loads(FILE.read_text()) == chart_schema(), "run `make settings`"
    assert json.loads(BOUNDS_FILE.read_text()) == chart_bounds(), "run `make settings`"


def test_every_setting_is_a_value_or_follows_from_the_pod(tool: Tool) -> None:
    chosen = "persistence.enabled=true,tls.enabled=true,tls.accessSecret=rules,redis.placement=spread"
    regions = "regions.name=eu,regions.peers.us.address=us:7700,regions.peers.us.secretName=us"
    told = variables(charted(tool, "--set", f"{chosen},{regions},networkPolicy.enabled=false"))
    redis = "redis.enabled=true,redis.placement=spread"
    told |= variables(charted(tool, "--set", f"{redis},redis.passwordSecret.name=cache"))
    assert {f"CACHESERVICE_{name.upper()}" for name in CHOSEN_BY_CHART - {"max_memory"}} <= told.keys()


@pytest.mark.parametrize(
    ("value", "words"),
    [
        ("maxMemroy=1GiB", "maxMemroy"),
        ("maxMemory=1G", "maxMemory"),
        ("memory=142Mi", "memory must be at least 143Mi"),
        ("settings.polcy=lfu", "polcy"),
        ("settings.policy=mru", "policy"),
        ("settings.replication_factor=9", "replication_factor"),
        ("settings.namespaces.a.shar=1", "shar"),
        ("networkPolicy.client=x", "client"),
        ("metrics.scraper=x", "scraper"),
        ("extraEnv[0].nam=x", "nam"),
        ("tls.enabled=yes", "enabled"),
        ("enabled=false", "condition: cacheservice.enabled"),
        ("pdb.minAvailable=2,pdb.maxUnavailable=0", "either minAvailable"),
        ("tls.enabled=true,tls.secretName=a,tls.issuerRef.name=b", "tls.issuerRef"),
        ("tls.enabled=true,tls.accessSecret=a,settings.tls_client_auth=none", "tls_client_auth"),
        ("replicas=many", "replicas"),
        ("persistence.size=4GiB", "size"),
        ("fullnameOverride=7up", "fullnameOverride"),
        ("settings.max_buffer_memory=1G", "max_buffer_memory"),
        (r"podLabels.app\.kubernetes\.io/name=x", "podLabels"),
        ("podAnnotations.headless-service=x", "podAnnotations"),
        ("settings.ttl_jitter=1.5", "ttl_jitter"),
        ("settings.compression=true", "compression"),
        ("readinessProbe.enabled=false", "readinessProbe"),
        ("maxMemory=1Gi,resources.limits.memory=1.25Gi", "at least 1664Mi, got 1.25Gi"),
        (
            "maxMemory=1Gi,resources.limits.memory=2Gi,tls.enabled=true,settings.max_connections=10240",
            "at least 2176Mi",
        ),
        (
            "maxMemory=1Gi,resources.limits.memory=1664Mi,settings.redis_scripts=true",
            "at least 1728Mi, got 1664Mi",
        ),
        ("settings.journal=second", "settings.journal=second needs a volume"),
        ("settings.namespaces.cart.journal=write", "cart.journal=write needs a volume"),
        ("persistence.enabled=true,maxMemory=2Gi", "at least 5120Mi, got 4Gi"),
        ("persistence.enabled=true,persistence.size=3Gi,settings.consistency=strict", "at least 3973Mi"),
        ("metrics.podMonitor.enabled=true,metrics.serviceMonitor.enabled=true", "counted twice"),
        ("metrics.podMonitor.enabled=true,metrics.enabled=false", "metrics.enabled=true"),
        ("metrics.prometheusRule.enabled=true", "metrics.job"),
        (
            "metrics.job=a,metrics.prometheusRule.enabled=true,metrics.prometheusRule.disabled={X}",
            "no alert X",
        ),
    ],
)
def test_wrong_values_are_refused_by_name(tool: Tool, value: str, words: str) -> None:
    assert words in refusal(tool, "--set", value)


def test_values_arrive_whichever_type_helm_gives_them(tool: Tool, tmp_path: Path) -> None:
    file = tmp_path / "values.yaml"
    file.write_text(
        "image: {tag: 20241231}\nsettings: {compression: off, namespaces: {a: {compression: off}}}"
    )
    chosen = "settings.ttl_jitter=0.1,settings.namespaces.a.share=0.25,settings.warmup_timeout_seconds=0"
    made = charted(tool, "--values", str(file), "--set", chosen, "--set", "maxMemory=512Mi")
    found = settings(made)
    assert (found.compression, found.ttl_jitter, found.warmup_timeout_seconds) == ("off", 0.1, 0)
    assert (found.namespaces["a"].compression, found.namespaces["a"].share) == ("off", 0.25)
    assert found.max_memory == 512 << 20
    assert the_pod(made)[1]["image"] == "cacheservice:20241231"
    for tag in ("42", "1.10"):
        assert the_pod(charted(tool, "--set", f"image.tag={tag}"))[1]["image"] == f"cacheservice:{tag}"
    file.write_text("image: {tag: 1.10}")
    assert "put the tag in quotes" in refusal(tool, "--values", str(file))


def test_pods_and_the_service_can_be_adjusted(tool: Tool, tmp_path: Path) -> None:
    (tmp_path / "values.yaml").write_text("""
        minReadySeconds: 0
        resources: {limits: {memory: 2.5Gi, cpu: 2}}
        startupProbe: {failureThreshold: 90}
        livenessProbe: {enabled: false}
        podSecurityContext: {runAsUser: 1000660000, fsGroup: null}
        topologySpreadConstraints: [{maxSkew: 2, topologyKey: rack, whenUnsatisfiable: DoNotSchedule}]
        service: {type: LoadBalancer, nodePort: 30700, annotations: {a: b}, externalTrafficPolicy: Local}
        persistence: {enabled: true, size: 1Gi, checkSize: false}
    """)
    made = charted(tool, "--values", str(tmp_path / "values.yaml"))
    validate(made)
    [stateful_set], (pod, container) = of_kind(made, "StatefulSet"), the_pod(made)
    assert stateful_set["spec"]["minReadySeconds"] == 0
    assert container["resources"]["requests"] == {"cpu": "500m", "memory": "2.5Gi"}
    assert container["resources"]["limits"] == {"cpu": 2, "memory": "2.5Gi"}
    assert container["startupProbe"]["failureThreshold"] == 90
    assert "livenessProbe" not in container
    assert pod["spec"]["securityContext"]["runAsUser"] == 1000660000
    assert "fsGroup" not in pod["spec"]["securityContext"]
    [spread] = pod["spec"]["topologySpreadConstraints"]
    assert (spread["topologyKey"], spread["labelSelector"]) == ("rack", stateful_set["spec"]["selector"])
    [service] = [each for each in of_kind(made, "Service") if each["spec"].get("type") == "LoadBalancer"]
    assert service["metadata"]["annotations"] == {"a": "b"}
    assert service["spec"]["externalTrafficPolicy"] == "Local"
    assert service["spec"]["ports"][0]["nodePort"] == 30700


@pytest.mark.parametrize(
    "argument",
    [
        "--api-versions=security.openshift.io/v1",
        "--set=global.compatibility.openshift.adaptSecurityContext=force",
    ],
)
def test_openshift_assigns_user_and_groups(tool: Tool, argument: str) -> None:
    made = charted(tool, argument, "--set=tests.enabled=true")
    for pod in (the_pod(made)[0], *of_kind(made, "Pod")):
        assert pod["spec"]["securityContext"].keys() == {
            "runAsNonRoot",
            "seccompProfile",
            "fsGroupChangePolicy",
        }


def test_settings_of_all_kinds_arrive(tool: Tool, tmp_path: Path) -> None:
    chosen = {
        "max_value_bytes": 8_388_608,
        "max_message_bytes": "64MiB",
        "ttl_jitter": 0.1,
        "replication_factor": 3,
        "drain_seconds": 300,
        "namespaces": {"session": {"max_ttl_seconds": 86_400, "share": 0.25}},
    }
    (tmp_path / "values.yaml").write_text(yaml.safe_dump({"settings": chosen}))
    made = charted(tool, "--values", str(tmp_path / "values.yaml"))
    found, expected = settings(made), Settings(**chosen)  # type: ignore[arg-type]
    for name in chosen:
        assert getattr(found, name) == getattr(expected, name), name
    assert the_pod(made)[0]["spec"]["terminationGracePeriodSeconds"] == 330


def test_only_changed_settings_replace_pods(tool: Tool, tmp_path: Path) -> None:
    """Neither another number of pods, nor another version of the chart with the same image."""
    template, _ = the_pod(charted(tool))
    assert the_pod(charted(tool, "--set", "replicas=9"))[0] == template
    newer = Path(shutil.copytree(CHART, tmp_path / "chart"))
    about = newer / "Chart.yaml"
    about.write_text(about.read_text().replace("\nversion: ", "\nversion: 99.0.0 # was "))
    made = charted(tool, chart=newer)
    assert "cacheservice-99.0.0" in str(made)
    assert the_pod(made)[0] == template
    assert the_pod(charted(tool, "--set", "settings.policy=lfu"))[0] != template


def test_allowed_clients_are_configurable_and_an_empty_list_allows_none(tool: Tool) -> None:
    def admitted(*arguments: str) -> list[Object]:
        return rules(charted(tool, *arguments), "ingress", "cacheservice-clients")

    assert admitted()[0]["from"] == [{"podSelector": {}}]
    chosen = admitted("--set-json", 'networkPolicy.clients=[{"namespaceSelector": {}}]')
    assert chosen[0]["from"] == [{"namespaceSelector": {}}]
    assert admitted("--set-json", "networkPolicy.clients=[]") == []


def test_the_notes_name_what_was_made(tool: Tool, tmp_path: Path) -> None:
    """Helm renders them for a real cluster only, so here they are an object of a copy of the chart."""
    templates = Path(shutil.copytree(CHART, tmp_path / "chart")) / "templates"
    (templates / "_notes.tpl").write_text(
        f'{{{{ define "notes" }}}}{(templates / "NOTES.txt").read_text()}{{{{ end }}}}'
    )
    (templates / "notes.yaml").write_text('{kind: Notes, text: {{ include "notes" . | quote }}}')
    made = charted(tool, "--set", "tls.enabled=true", release="blue", chart=templates.parent)
    [notes] = [found["text"] for found in of_kind(made, "Notes")]
    assert "connect to blue-cacheservice.shop:7700 with TLS, and expect the name cacheservice." in notes
    assert "The secret blue-cacheservice-client has a certificate" in notes
    assert "  - podSelector: {}" in notes
    assert "exec blue-cacheservice-0 -- cacheservice status" in notes
    assert "port-forward blue-cacheservice-0 7710" in notes
    assert "STARTS WITH ONE POD" in notes
    assert "scale statefulset/blue-cacheservice --replicas 3" in notes

    made = charted(tool, "--set", "replicas=3,persistence.enabled=true", chart=templates.parent)
    [notes] = [found["text"] for found in of_kind(made, "Notes")]
    assert "scale statefulset" not in notes
    assert "--set replicas=5" in notes
    assert "claims are retained" in notes


@pytest.mark.parametrize("replicas", [None, 0, 3])
def test_the_manifest_has_a_number_of_pods_only_if_one_is_chosen(tool: Tool, replicas: int | None) -> None:
    chosen = [] if replicas is None else ["--set", f"replicas={replicas}"]
    [made] = of_kind(charted(tool, *chosen), "StatefulSet")
    assert made["spec"].get("replicas") == replicas


def test_the_initial_pods_follow_replicas_without_replacing_pods(tool: Tool) -> None:
    one, four, chosen = (
        charted(tool, "--set", f"persistence.enabled=true,replicas={values}")
        for values in ("1", "4", "4,settings.initial_pods={0,b-0}")
    )
    assert settings(one).initial_pods == ("0", "1", "2"), "the release may have been scaled down"
    assert settings(four).initial_pods == ("0", "1", "2", "3")
    assert settings(chosen).initial_pods == ("0", "b-0")
    assert the_pod(one) == the_pod(four)


def test_an_alias_gives_valid_names(tool: Tool, tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/cacheservice")
    (tmp_path / "Chart.yaml").write_text("""
        {apiVersion: v2, name: shop, version: 1.0.0,
         dependencies: [{name: cacheservice, version: "*", alias: eu_pageCache}]}
    """)
    for each in charted(tool, release="shop", chart=tmp_path):
        assert each["metadata"]["name"].startswith("shop-eu-pagecache")


def test_a_parent_chart_adjusts_all_objects_and_pods(tool: Tool, tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/cacheservice")
    (tmp_path / "Chart.yaml").write_text("""
        {apiVersion: v2, name: shop, version: 1.0.0,
         dependencies: [{name: cacheservice, version: "*", condition: cacheservice.enabled}]}
    """)
    (tmp_path / "values.yaml").write_text("""
        global: {imageRegistry: mirror.test, imagePullSecrets: [mirror]}
        cacheservice:
          enabled: true
          image: {repository: "registry.test:5000/team/cache"}
          commonLabels: {team: a}
          clusterDomain: corp
          sidecars: [{name: agent, image: agent}]
          extraVolumes: [{name: logs, emptyDir: {}}]
          extraVolumeMounts: [{name: logs, mountPath: /logs}]
          serviceAccount: {annotations: {role: cache}}
          pdb: {maxUnavailable: 0}
          persistence: {enabled: true}
          persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}
          tls:
            enabled: true
            serverAltDNSNames: [cache.test]
            issuerRef: {name: own, kind: ClusterIssuer}
            caBundle: {configMapName: cas, key: all.pem}
          tests: {enabled: true}
          backup: {enabled: true}
          follow: {enabled: true, mapping: x, urlSecret: {name: database}}
          metrics: {serviceMonitor: {enabled: true}, prometheusRule: {enabled: true}}
          regions: {name: eu, peers: {us: {address: "us:7700", secretName: us}}}
          networkPolicy: {regions: [{podSelector: {}}]}
    """)
    assert charted(tool, "--set=cacheservice.enabled=false", chart=tmp_path) == []
    digest = "sha256:" + "0" * 64
    made = charted(tool, f"--set=cacheservice.image.digest={digest}", chart=tmp_path)
    assert {(each["metadata"]["namespace"], each["metadata"]["labels"]["team"]) for each in made} == {
        ("shop", "a")
    }
    [nodes], [followers], [backup] = (
        of_kind(made, kind) for kind in ("StatefulSet", "Deployment", "CronJob")
    )
    validate([nodes, followers, backup])
    pods = [each["spec"]["template"] for each in (nodes, followers, backup["spec"]["jobTemplate"])]
    for pod in (*pods, *of_kind(made, "Pod")):
        container = pod["spec"]["containers"][0]
        volumes = {each["name"]: each for each in pod["spec"]["volumes"]}
        assert pod["metadata"]["labels"]["team"] == "a"
        assert pod["spec"]["imagePullSecrets"] == [{"name": "mirror"}]
        assert container["image"] == f"mirror.test/team/cache@{digest}"
        assert {each["name"] for each in container["volumeMounts"]} - {"data"} == volumes.keys()
        assert {"name": "CACHESERVICE_TLS_CA", "value": "/trust/ca.crt"} in container["env"]
        assert volumes["trust"]["configMap"] == {
            "name": "cas",
            "items": [{"key": "all.pem", "path": "ca.crt"}],
        }
    assert [pods[0]["spec"][field][-1]["name"] for field in ("containers", "volumes")] == ["agent", "logs"]
    assert "team" not in str([nodes["spec"]["selector"], nodes["spec"]["volumeClaimTemplates"]])
    assert nodes["spec"]["persistentVolumeClaimRetentionPolicy"]["whenScaled"] == "Delete"
    assert of_kind(made, "ServiceAccount")[0]["metadata"]["annotations"] == {"role": "cache"}
    assert {each["spec"]["maxUnavailable"] for each in of_kind(made, "PodDisruptionBudget")} == {0, 1}
    certificates = [each["spec"] for each in of_kind(made, "Certificate")]
    assert [each["issuerRef"] for each in certificates] == [{"name": "own", "kind": "ClusterIssuer"}] * 3
    assert certificates[0]["dnsNames"][-2:] == ["cacheservice.shop.svc.corp", "cache.test"]


def test_variables_arrive_once_and_unexpanded(tool: Tool) -> None:
    extra = "extraEnv[0].name=CACHESERVICE_POLICY,extraEnv[0].value=lfu"
    made = charted(tool, f"--set={extra},settings.namespaces.a$$b.share=0.1")
    assert [each["name"] for each in the_pod(made)[1]["env"]].count("CACHESERVICE_POLICY") == 1
    assert (settings(made).policy, list(settings(made).namespaces)) == ("lfu", ["a$$b"])


def test_all_pods_take_the_nodes_options_but_for_their_anti_affinity(tool: Tool) -> None:
    made = charted(
        tool,
        "--set=backup.enabled=true,tests.enabled=true,follow.enabled=true,follow.mapping=x",
        "--set=follow.urlSecret.name=db,podLabels.team=shop,priorityClassName=high",
        "--set=podAnnotations.mesh=classic,backup.cronjob.podAnnotations.mesh=native",
        '--set-json=affinity={"nodeAffinity": {"a": 1}, "podAntiAffinity": {"b": 2}}',
    )
    for kind in ("StatefulSet", "Deployment", "CronJob", "Pod"):
        [found] = of_kind(made, kind)
        pod = found["spec"].get("jobTemplate", found)["spec"].get("template", found)
        assert pod["metadata"]["annotations"]["mesh"] == ("native" if kind == "CronJob" else "classic")
        assert (pod["metadata"]["labels"]["team"], pod["spec"]["priorityClassName"]) == ("shop", "high")
        assert "nodeAffinity" in pod["spec"]["affinity"]
        assert ("podAntiAffinity" in pod["spec"]["affinity"]) == (kind == "StatefulSet")


@pytest.mark.parametrize(
    ("values", "classes"),
    [
        ("global.defaultStorageClass=a", ["a", "a"]),
        ("global.defaultStorageClass=a,global.storageClass=b,persistence.storageClass=c", ["c", "b"]),
    ],
)
def test_volumes_without_a_class_take_the_global_one(tool: Tool, values: str, classes: list[str]) -> None:
    made = charted(tool, f"--set=persistence.enabled=true,backup.enabled=true,{values}")
    claims = of_kind(made, "StatefulSet")[0]["spec"]["volumeClaimTemplates"]
    claims += of_kind(made, "PersistentVolumeClaim")
    assert [each["spec"]["storageClassName"] for each in claims] == classes
