"""Prometheus evaluates the alerts for an hour of made-up samples, one a minute."""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import yaml

from cacheservice.status import RUNBOOK
from tests.documents import runbook_entries
from tests.e2e.deploy.promtool import check_alerts, check_query
from tests.e2e.deploy.rendering import MONITORING, Object, Tool, charted, of_kind

FILE = MONITORING / "alerts.yaml"
GROUPS = yaml.safe_load(FILE.read_text())["groups"]
ALERTS = {rule["alert"] for rule in GROUPS[0]["rules"]}
DAY = 86_400
GONE = "1x10 stale"
"""The series `up` of a pod that is deleted after ten minutes."""
SERVING = "cacheservice_node_serving"
UNAVAILABLE = "cacheservice_keys_unavailable"
NODE_READY = "cacheservice_node_ready"
UPTIME = "process_uptime_seconds"
JUST_STARTED = "10+60x60"
ERRORS = 'cacheservice_log_messages_total{cacheservice_log_level="error"}'
STALE = 'cacheservice_verified_hits_total{cacheservice_verdict="stale"}'
EXPIRY = 'cacheservice_certificate_expiry_time_seconds{cacheservice_file="tls_ca"}'
HANDSHAKES = 'cacheservice_tls_handshakes_refused_total{{cacheservice_reason="{}"}}'.format
SNAPSHOT = "cacheservice_snapshot_time_seconds"
SCHEDULED = {"cacheservice_snapshot_interval_seconds": "300x60"}
WANTED = 'kube_statefulset_replicas{statefulset="blue-cacheservice"}'
READY = 'kube_statefulset_status_replicas_ready{statefulset="blue-cacheservice"}'
BACKUP_CREATED = 'kube_cronjob_created{cronjob="blue-cacheservice-backup"}'
BACKED_UP = 'kube_cronjob_status_last_successful_time{cronjob="blue-cacheservice-backup"}'


class Scenario(NamedTuple):
    series: Mapping[str, str]
    """Values in promtool's notation. Without other labels, a series is of the instance "0", which is up."""
    fired: str = ""
    """All alerts that fire at some time, without their prefix."""


def up(*values: str) -> dict[str, str]:
    """Nodes that serve whenever they are up."""
    return of_nodes("up", *values) | of_nodes(SERVING, *(re.sub(r"\b0x", "_x", each) for each in values))


def of_nodes(metric: str, *values: str) -> dict[str, str]:
    return {f'{metric}{{instance="{number}"}}': each for number, each in enumerate(values)}


def members(*alive: int) -> dict[str, str]:
    name = 'cacheservice_cluster_members{{instance="{}", cacheservice_member_state="alive"}}'
    return {name.format(number): f"{count}x60" for number, count in enumerate(alive)}


SCENARIOS = {
    "one node is down": Scenario(up("1x60", "1x60", "0x60"), "NodeDown"),
    "two nodes are down": Scenario(up("1x60", "1x9 0x50", "1x9 0x50"), "NodeDown NodesDown"),
    "two of three pods are gone": Scenario(up("1x60", GONE, GONE), "NodesGone"),
    "all pods are gone": Scenario(up(GONE, GONE, GONE), "NotServing"),
    "the only node is down": Scenario(up("1x9 0x50"), "NodeDown NotServing"),
    "scaled from five to three": Scenario(up("1x60", "1x60", "1x60", GONE, GONE)),
    "a rolling update": Scenario(up(GONE, "1x15 stale", "1x20 stale", "_x12 1x48", "_x17 1x43", "_x22 1x38")),
    "a pod cannot be scheduled": Scenario({WANTED: "3x60", READY: "3x9 2x50"}, "PodsMissing"),
    "pods are replaced slowly": Scenario({WANTED: "3x60", READY: "3 2x10 " * 5}),
    "below min_members": Scenario({"cacheservice_cluster_members_missing": "0x9 1x50"}, "TooFewMembers"),
    "pods share a machine": Scenario(
        {"cacheservice_cluster_critical_domains": "1x60"}, "SinglePointOfFailure"
    ),
    "a machine reboots": Scenario({"cacheservice_cluster_critical_domains": "0x9 2x10 0x39"}),
    "one failure domain": Scenario({"cacheservice_replicas_missing": "1x60"}, "ReplicasMissing"),
    "a caller has expired": Scenario({HANDSHAKES("expired_certificate"): "0x9 1x50"}, "HandshakesRefused"),
    "a caller lacks TLS": Scenario({HANDSHAKES("plaintext"): "0+1x60"}, "HandshakesRefused"),
    "a port scan": Scenario({HANDSHAKES("plaintext"): "0x9 20x50"}),
    "a cluster forms": Scenario({"cacheservice_cluster_members_missing": "2 1 0x58"}),
    "not ready": Scenario({"cacheservice_node_ready": "0x60"}, "NotReady"),
    "a partition": Scenario(members(1, 2), "ClusterDisagrees"),
    "a link is cut": Scenario(
        up("1x60", "1x60") | of_nodes(SERVING, "1x9 0x50") | {NODE_READY: "1x60"}, "NodeExcluded"
    ),
    "the survivor of three refuses": Scenario(
        up("1x60", "1x9 0x50", "1x9 0x50")
        | of_nodes(SERVING, "1x9 0x50")
        | {UNAVAILABLE: "0x9 1x50", NODE_READY: "1x60"},
        "NodeDown NodesDown NotServing KeysUnavailable NodeExcluded",
    ),
    "a node refuses for one scrape": Scenario(
        of_nodes(SERVING, "1x9 0 1x49") | {UNAVAILABLE: "0x9 1 0x49", NODE_READY: "1x60"}
    ),
    "all pods wait to start": Scenario(
        up("1x60", "1x60")
        | of_nodes(SERVING, "0x9 1x50", "0x9 1x50")
        | of_nodes(NODE_READY, "0x9 1x50", "0x9 1x50")
        | of_nodes(UNAVAILABLE, "1x9 0x50", "1x9 0x50"),
        "NotServing",
    ),
    "a minority goes on": Scenario({"cacheservice_cluster_minority": "0x9 1x50"}, "NoMajority"),
    "all holders are away": Scenario({"cacheservice_keys_unavailable": "0x9 1x50"}, "KeysUnavailable"),
    "jobs are lost": Scenario({"cacheservice_cluster_noeviction_lost": "0x9 1x50"}, "NoevictionEntriesLost"),
    "a node flaps": Scenario({"cacheservice_cluster_terms_total": "0+6x60"}, "TermsChangeOften"),
    "a namespace is full": Scenario({"cacheservice_store_refusals_total": "0x9 1+1x50"}, "NamespaceFull"),
    "a namespace fills up": Scenario(
        {"cacheservice_store_size_bytes": "70+1x60", "cacheservice_store_write_limit_bytes": "100x60"},
        "NamespaceNearlyFull",
    ),
    "one node has a long restore": Scenario(
        up("1x60", "1x60") | of_nodes(SERVING, "0x9 1x50") | {NODE_READY: "0x9 1x50", UNAVAILABLE: "1x9 0x50"}
    ),
    "overload": Scenario({"cacheservice_request_refused_total": "0+1x60"}, "RefusesRequests"),
    "too little CPU": Scenario(
        {
            'cacheservice_event_loop_delay_seconds_bucket{le="0.25"}': "0+540x60",
            'cacheservice_event_loop_delay_seconds_bucket{le="+Inf"}': "0+600x60",
        },
        "EventLoopLate",
    ),
    "slow replicas": Scenario({"cacheservice_replication_failures_total": "0+120x60"}, "ReplicationFails"),
    "the database fails": Scenario({"cacheservice_load_failed_total": "0+120x60"}, "LoadsFail"),
    "loads keep queueing": Scenario({"cacheservice_load_at_limit": "1x60"}, "OriginAtLimit"),
    "a wrong clock": Scenario({"cacheservice_clock_jumps_total": "0x28 1 1"}, "ClockWrong"),
    "the journal fails": Scenario({"cacheservice_journal_failing": "1x60"}, "JournalFails"),
    "the journal fails between scrapes": Scenario(
        {"cacheservice_journal_failing": "0x60", "cacheservice_journal_lost_total": "0x9 7x50"},
        "JournalLosesChanges",
    ),
    "the journal fails before the first scrape": Scenario(
        {"cacheservice_journal_lost_total": "7x60", UPTIME: JUST_STARTED}, "JournalLosesChanges"
    ),
    "a snapshot fails": Scenario({"cacheservice_snapshot_failed_total": "0x9 1x50"}, "SnapshotsFail"),
    "a snapshot fails before the first scrape": Scenario(
        {"cacheservice_snapshot_failed_total": "1x60", "cacheservice_snapshot_written_total": "0x60"},
        "SnapshotsFail",
    ),
    "a snapshot is kept": Scenario({"cacheservice_snapshot_kept": "0x9 1x50"}, "SnapshotsKept"),
    "backups are daily": Scenario({BACKUP_CREATED: f"-{9 * DAY}x60", BACKED_UP: f"-{DAY}x60"}),
    "backups stop": Scenario({BACKUP_CREATED: f"-{9 * DAY}x60", BACKED_UP: f"-{2 * DAY}x60"}, "BackupOld"),
    "no backup ever succeeds": Scenario({BACKUP_CREATED: f"-{2 * DAY}x60"}, "BackupOld"),
    "snapshots stop": Scenario({**SCHEDULED, SNAPSHOT: "1x60", UPTIME: JUST_STARTED}, "SnapshotOld"),
    "no snapshot is ever written": Scenario(
        {**SCHEDULED, SNAPSHOT: "0x60", UPTIME: JUST_STARTED}, "SnapshotOld"
    ),
    "each process crashes before its first snapshot": Scenario(
        {
            SNAPSHOT: "1 1 1 stale " * 15,
            UPTIME: "10 70 130 stale " * 15,
            "cacheservice_snapshot_interval_seconds": "300 300 300 stale " * 15,
        },
        "SnapshotOld RestartsOften",
    ),
    "snapshots are off": Scenario(
        {"cacheservice_snapshot_interval_seconds": "0x60", SNAPSHOT: "0x60", UPTIME: JUST_STARTED}
    ),
    "a first start": Scenario({**SCHEDULED, SNAPSHOT: "0x5 300+60x55", UPTIME: JUST_STARTED}),
    "a start after a long pause": Scenario(
        {**SCHEDULED, SNAPSHOT: "1 stale _x28 1x5 2100+60x24", UPTIME: "900 stale _x28 10+60x30"}
    ),
    "hourly snapshots": Scenario(
        {"cacheservice_snapshot_interval_seconds": "3600x60", SNAPSHOT: "1x60", UPTIME: JUST_STARTED}
    ),
    "a region is cut off": Scenario(
        {'cacheservice_region_state{cacheservice_region_state="failing"}': "0x9 1x50"}, "RegionFails"
    ),
    "a region falls behind": Scenario({"cacheservice_region_lag_seconds": "0+5x60"}, "RegionLags"),
    "a queue keeps overflowing": Scenario(
        {'cacheservice_region_state{cacheservice_region_state="resyncing"}': "0x9 1x50"}, "RegionResyncs"
    ),
    "regions have different modes": Scenario(
        {"cacheservice_region_mismatched_total": "0+9x60"}, "RegionSettingsDiffer"
    ),
    "a file cannot be reloaded": Scenario({"cacheservice_reload_failing": "0x9 1x50"}, "ReloadFails"),
    "the key is replaced after its certificate": Scenario({"cacheservice_reload_failing": "0x9 1 0x49"}),
    "a month of validity": Scenario({EXPIRY: f"{30 * DAY}x60"}),
    "a week of validity": Scenario({EXPIRY: f"{7 * DAY}x60"}, "CertificateExpiresSoon"),
    "an expired CA": Scenario({EXPIRY: "1x60"}, "CertificateExpiresSoon CertificateExpires"),
    "a first refusal": Scenario({"cacheservice_redis_refused_total": "_x30 1x29"}, "RedisCommandsRefused"),
    "a stale entry": Scenario({STALE: "0x29 1x30"}, "StaleHits"),
    "a series begins with a stale entry": Scenario({STALE: "_x30 1x29"}, "StaleHits"),
    "no verified hit is stale": Scenario(
        {STALE: "_x9 0x50", STALE.replace("stale", "unstable"): "0+9x60", UPTIME: JUST_STARTED}
    ),
    "an error": Scenario({ERRORS: "0x29 1x30"}, "LogsErrors"),
    "an error at the start": Scenario({ERRORS: "1x60", UPTIME: JUST_STARTED}, "LogsErrors"),
    "an error long ago": Scenario({ERRORS: "1x60", UPTIME: f"{DAY}+60x60"}),
}


def samples(namespace: str, series: Mapping[str, str]) -> list[Object]:
    """The series of the release "blue" in a namespace, with the labels that Prometheus gives them."""
    found = []
    for each, values in {**up("1x60"), **series}.items():
        name, _, labels = each.removesuffix("}").partition("{")
        job = "kube-state-metrics" if name.startswith("kube_") else f"{namespace}/blue-cacheservice"
        instance = "" if "instance=" in labels else 'instance="0", '
        labelled = f'{name}{{job="{job}", namespace="{namespace}", {instance}{labels}}}'
        found.append({"series": labelled, "values": values.strip()})
    return found


def test_exactly_the_expected_alerts_fire(tmp_path: Path) -> None:
    """Each scenario is a cluster, and one Prometheus watches them all."""
    series = [each for name, scenario in SCENARIOS.items() for each in samples(name, scenario.series)]
    check_alerts(tmp_path, GROUPS, series, {name: each.fired for name, each in SCENARIOS.items()})


def test_a_stale_entry_is_an_alert_for_a_quarter_of_an_hour(tmp_path: Path) -> None:
    """In each cluster, it is first scraped in minute 30."""
    clusters = {
        "counted": {STALE: "0x29 1x30"},
        "new": {STALE: "_x30 1x29"},
        "restarted": {STALE: "1x29 1x30", UPTIME: f"{DAY}+60x29 10+60x30"},
    }
    series = [each for name, values in clusters.items() for each in samples(name, values)]
    firing = 'ALERTS{alertname="CacheserviceStaleHits"}'
    query = f"group by (job) (count_over_time({firing}[29m30s]) >= 14 <= 16)"
    jobs = [{"labels": f'{{job="{name}/blue-cacheservice"}}', "value": 1} for name in clusters]
    check_query(tmp_path, GROUPS, series, query, jobs)


def test_an_alert_fires_if_no_node_was_ever_scraped(tmp_path: Path) -> None:
    check_alerts(tmp_path, GROUPS, [], {"": "NotServing"})


def test_the_alerts_of_a_release_watch_only_its_own_pods(tool: Tool, tmp_path: Path) -> None:
    """Three releases have the same name: one is broken, one is healthy, and one is never scraped."""
    fired = {"shop": "NodeDown NodesDown PodsMissing BackupOld", "blog": "", "wiki": "NotServing"}
    groups = []
    for namespace in fired:
        values = "metrics.podMonitor.enabled=true,metrics.prometheusRule.enabled=true,backup.maxAgeHours=2"
        made = charted(tool, "--namespace", namespace, "--set", values, release="blue")
        [group] = of_kind(made, "PrometheusRule")[0]["spec"]["groups"]
        assert {rule["alert"] for rule in group["rules"]} == ALERTS
        assert all(f'="{namespace}' in rule["expr"] and "=~" not in rule["expr"] for rule in group["rules"])
        groups.append(group)
    broken = {
        **up("1x60", "0x60", "0x60"),
        **members(1),
        WANTED: "3x60",
        READY: "1x60",
        BACKED_UP: "-7200x60",
    }
    healthy = {**up("1x60", "1x60"), **members(2, 2), WANTED: "2x60", READY: "2x60"}
    check_alerts(tmp_path, groups, samples("shop", broken) + samples("blog", healthy), fired)


def test_a_release_can_omit_add_and_label_alerts(tool: Tool) -> None:
    own = {"alert": "Own", "expr": "up == 0", "annotations": {"summary": "{{ $value }}"}}
    chosen = {"disabled": ["CacheserviceNodesGone"], "rules": [own], "additionalRuleLabels": {"team": "a"}}
    metrics = {"job": "cache", "prometheusRule": {"enabled": True, **chosen}}
    [made] = of_kind(charted(tool, "--set-json", f"metrics={json.dumps(metrics)}"), "PrometheusRule")
    *rules, last = made["spec"]["groups"][0]["rules"]
    assert ({rule["alert"] for rule in rules}, last) == (ALERTS - {"CacheserviceNodesGone"}, own)
    assert rules[0]["labels"] == {"severity": "critical", "job": "cache", "namespace": "shop", "team": "a"}


def test_each_alert_has_a_scenario() -> None:
    assert {f"Cacheservice{alert}" for each in SCENARIOS.values() for alert in each.fired.split()} == ALERTS


def test_each_alert_links_to_the_entry_of_the_runbook_that_names_it() -> None:
    entries = runbook_entries()
    files = [yaml.safe_load(path.read_text()) for path in MONITORING.glob("*alerts.yaml")]
    rules = [rule for file in files for group in file["groups"] for rule in group["rules"]]
    for rule in rules:
        page, _, anchor = rule["annotations"]["runbook_url"].partition("#")
        assert page == RUNBOOK
        assert f"`{rule['alert']}`" in entries[anchor]
    named = {name for text in entries.values() for name in re.findall(r"`(Cacheservice\w+)`", text)}
    assert named == {rule["alert"] for rule in rules} > ALERTS


def test_a_release_links_to_its_own_copy_of_the_runbook(tool: Tool) -> None:
    url = "https://docs.example.com/operations/runbook/"
    values = {
        "metrics": {"job": "cache", "prometheusRule": {"enabled": True, "runbookUrl": url}},
        "follow": {"enabled": True, "mapping": "x", "urlSecret": {"name": "database"}},
    }
    flags = [flag for name, each in values.items() for flag in ("--set-json", f"{name}={json.dumps(each)}")]
    [made] = of_kind(charted(tool, *flags), "PrometheusRule")
    links = {rule["alert"]: rule["annotations"]["runbook_url"] for rule in made["spec"]["groups"][0]["rules"]}
    assert links["CacheserviceNotServing"] == f"{url}#nothing-is-served"
    assert links.keys() > ALERTS
    assert all(link.startswith(f"{url}#") for link in links.values())
