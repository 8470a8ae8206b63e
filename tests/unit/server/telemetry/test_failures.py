"""Failures that a node survives show in its metrics."""

from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import trustme

from cacheservice.server.app import NodeServer
from cacheservice.testing import NodeProcess, free_port, wait_until
from cacheservice.util.certificates import expiry_of
from tests.certificates import NAME, Authority, put, settings_of
from tests.unit.server.serving import address_of, settled, started
from tests.unit.server.telemetry.fetching import samples_of
from tests.waiting import until

FAILING = "cacheservice_reload_failing"
EXPIRY = "cacheservice_certificate_expiry_time_seconds"
RULES = f'nodes.certificates = ["{NAME}"]'.encode()


async def node(stack: AsyncExitStack, **settings: Any) -> NodeServer:
    return await started(stack, http_listen="127.0.0.1:0", **settings)


async def metric(server: NodeServer, name: str, **labels: str) -> float:
    samples = await samples_of(server.http_port)
    assert name in samples.labels
    return samples.of(name, **labels)


def new_year(year: int) -> datetime:
    return datetime(year, 1, 1, tzinfo=UTC)


def certificate(name: str, last_year: int) -> bytes:
    issued = trustme.CA().issue_cert(
        name, organization_unit_name=name, not_before=new_year(2000), not_after=new_year(last_year)
    )
    return issued.cert_chain_pems[0].bytes()


@pytest.mark.parametrize("unusable", [b"raed = []", b'nodes.certificates = ["another.test"]'])
async def test_an_access_file_that_is_not_in_force(
    stack: AsyncExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unusable: bytes
) -> None:
    monkeypatch.setattr("cacheservice.server.auth.reload.RELOAD_SECONDS", 0.01)
    file = tmp_path / "access.toml"
    put(file, RULES)
    server = await node(stack, access_file=file, **settings_of(Authority().issue(tmp_path)))
    assert await metric(server, FAILING) == 0
    put(file, unusable)
    await until(lambda: server._access.reload_failed)
    assert [await metric(server, FAILING, file=name) for name in ("access", "tls")] == [1, 0]
    put(file, RULES)
    await until(lambda: not server._access.reload_failed)
    assert await metric(server, FAILING) == 0


@pytest.mark.parametrize("name", ["ca.crt", "tls.crt", "tls.key"])
async def test_unusable_tls_files_show_without_a_new_connection(
    stack: AsyncExitStack, tmp_path: Path, name: str
) -> None:
    authority = Authority()
    server = await node(stack, **settings_of(authority.issue(tmp_path)))
    expiry = await metric(server, EXPIRY)
    put(tmp_path / name, b"cut off")
    assert (await metric(server, FAILING, file="tls"), await metric(server, EXPIRY)) == (1, expiry)
    authority.issue(tmp_path)
    assert await metric(server, FAILING, file="tls") == 0


async def test_the_expiry_is_that_of_the_certificates_in_use(stack: AsyncExitStack, tmp_path: Path) -> None:
    server = await node(stack, **settings_of(Authority().issue(tmp_path)))
    assert await metric(server, EXPIRY, file="tls_cert") > new_year(2037).timestamp()
    expired = trustme.CA().issue_cert(NAME, not_before=new_year(2000), not_after=new_year(2020))
    put(tmp_path / "tls.crt", expired.cert_chain_pems[0].bytes())
    put(tmp_path / "tls.key", expired.private_key_pem.bytes())
    put(tmp_path / "ca.crt", certificate("ca.test", 2031))
    assert await metric(server, EXPIRY, file="tls_cert") == new_year(2020).timestamp()
    assert await metric(server, EXPIRY, file="tls_ca") == new_year(2031).timestamp()


@pytest.mark.parametrize(
    ("certificates", "year"),
    [
        ([("a.test", 2049)], 2049),
        # From 2050 on, dates have another encoding.
        ([("a.test", 2050)], 2050),
        ([("a.test", 2040), ("b.test", 2030), ("c.test", 2060)], 2030),
        ([("a.test", 2040), ("a.test", 2030)], 2040),
    ],
)
def test_a_file_expires_with_its_first_certificate_that_is_not_renewed(
    certificates: list[tuple[str, int]], year: int
) -> None:
    pem = b"# A comment\r\n".join(certificate(*each) for each in certificates)
    assert expiry_of(pem) == new_year(year).timestamp()


@pytest.mark.parametrize("content", [b"", b"MA==", b"MAA=", b"MAIwAA==", b"M"])
def test_a_certificate_that_cannot_be_parsed_counts_as_expired(content: bytes) -> None:
    assert expiry_of(b"-----BEGIN CERTIFICATE-----\n%s\n-----END CERTIFICATE-----\n" % content) == 0


def test_a_certificate_that_cannot_be_parsed_does_not_hide_the_others() -> None:
    damaged = b"-----BEGIN CERTIFICATE-----\nMAA=\n-----END CERTIFICATE-----\n"
    assert expiry_of(damaged + certificate("a.test", 2040)) == new_year(2040).timestamp()


async def test_members_that_are_missing_for_min_members(stack: AsyncExitStack) -> None:
    first = await node(stack, min_members=2)
    assert await metric(first, "cacheservice_cluster_members_missing") == 1
    await settled(first, await started(stack, node_id="n2", seeds=(address_of(first),)))
    assert await metric(first, "cacheservice_cluster_members_missing") == 0


@pytest.mark.parametrize("has_folder", [True, False])
async def test_snapshots_have_an_interval_only_with_a_folder(
    stack: AsyncExitStack, tmp_path: Path, has_folder: bool
) -> None:
    server = await node(stack, snapshot_seconds=120, data_dir=tmp_path if has_folder else None)
    assert await metric(server, "cacheservice_snapshot_interval_seconds") == (120 if has_folder else 0)


@pytest.mark.slow
async def test_logged_errors_are_counted(tmp_path: Path) -> None:
    file, port = tmp_path / "access.toml", free_port()
    put(file, RULES)
    flags = ("--access-file", str(file), "--http-listen", f"127.0.0.1:{port}")
    process = NodeProcess(tmp_path, "n1", *flags, tls=Authority().issue(tmp_path))
    try:
        process.wait_ready()
        assert (await samples_of(port)).of("cacheservice_log_messages_total", log_level="error") == 0
        put(file, b"raed = []")
        wait_until(lambda: "raed" in process.log.read_text(), "the error is logged")
        assert (await samples_of(port)).of("cacheservice_log_messages_total", log_level="error") == 1
    finally:
        process.stop()
