"""The chart refuses the settings that a node refuses, and no others."""

import json

import pytest
import yaml
from pydantic import ValidationError

from cacheservice.server.config import Settings
from tests.e2e.deploy.rendering import CHART, Tool, charted, refusal, settings, variables


def flags(text: str) -> tuple[str, str]:
    return (
        "--set=persistence.enabled=true",
        f"--set-json=settings={json.dumps(yaml.safe_load(f'{{{text}}}'))}",
    )


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("namespaces: {a: {share: 0.9}, b: {consistency: strict}}", "a 0.9, b 0.1"),
        ("namespaces: {a: {share: 0.001}}", "a.share"),
        ("namespaces: {a: {policy: lfu}}", "needs a share"),
        ("namespaces: {'a:b': {}}", "a:b"),
        ("namespaces: {'@db0': {share: 0.1}}", "only colocate"),
        ("namespaces: {'@db0': {colocate: true}, a: {journal: write}}", "a is in the colocated"),
        ("consistency: strict, namespaces: {a: {journal: none}}", "a.journal"),
        ("consistency: strict, namespaces: {a: {policy: lru, share: 0.1}}", "a.policy"),
        ("settle_seconds: 1, namespaces: {a: {consistency: strict}}", "a.settle_seconds"),
        ("max_ttl_seconds: 1, namespaces: {a: {default_ttl_seconds: 2}}", "a.default_ttl_seconds"),
        ("journal: second, snapshot_seconds: 0", "snapshot_seconds"),
        ("regions_default: copy", "regions.name"),
        ("max_value_bytes: 32Mi", "max_message_bytes"),
        ("handoff_rate: 64kB", "handoff_rate must be at least 65536"),
        ("handoff_rate: '1,5GiB'", "handoff_rate must be a size"),
        ("verify: '1.5'", "verify must be at most 1"),
        ("transport: grpcio, max_connections: 9", "max_connections"),
        ("tls_client_auth: optional", "tls.enabled"),
    ],
)
def test_the_chart_and_the_server_refuse_the_same_settings(tool: Tool, text: str, words: str) -> None:
    assert words in refusal(tool, *flags(text))
    with pytest.raises(ValidationError):
        Settings(**yaml.safe_load(f"{{data_dir: /data, {text}}}"))


@pytest.mark.parametrize(
    "text",
    [
        "handoff_rate: 64KiB, namespaces: {a: {share: 0.2}, b: {share: 0.2}, c: {share: 0.55}}",
        "default_ttl_seconds: 9, namespaces: {a: {max_ttl_seconds: 1}}",
        "journal: second, settle_seconds: 1, namespaces: {a: {consistency: strict, settle_seconds: 0}}",
    ],
)
def test_the_chart_and_the_server_accept_the_same_settings(tool: Tool, text: str) -> None:
    assert settings(charted(tool, *flags(text))).namespaces


@pytest.mark.parametrize(
    ("setting", "own"),
    [
        ("default_ttl_seconds", "journal: second"),
        ("default_ttl_seconds", "consistency: strict"),
        ("max_ttl_seconds", "policy: noeviction, share: 0.1, default_ttl_seconds: 0"),
    ],
)
def test_retained_namespaces_must_state_their_times_to_live(tool: Tool, setting: str, own: str) -> None:
    assert f"jobs.{setting}" in refusal(tool, *flags(f"{setting}: 9, namespaces: {{jobs: {{{own}}}}}"))


def test_a_certificate_of_ones_own_keeps_the_access_file(tool: Tool) -> None:
    made = charted(tool, "--set=tls.enabled=true,tls.secretName=own,settings.tls_client_auth=optional")
    assert variables(made)["CACHESERVICE_ACCESS_FILE"] == "/access/access.toml"


def test_times_to_live_for_caches_reach_neither_sessions_nor_queues(tool: Tool) -> None:
    values = "settings.default_ttl_seconds=6,settings.max_ttl_seconds=9,redis.queueDatabases={14,15}"
    chosen = settings(charted(tool, "--values", str(CHART / "values-production.yaml"), "--set", values))
    for database in map(chosen.namespace, ("@db2", "@db14", "@db15")):
        assert (database.default_ttl_seconds, database.max_ttl_seconds) == (0, 0)
