"""Settings of regions that a node refuses, and what it says."""

from pathlib import Path

import pytest

from cacheservice.cli.nodes.settings import InvalidSettings, load_settings
from cacheservice.server.config import Settings
from cacheservice.server.regions.settings import regions_config
from tests.certificates import Authority, settings_of

US = '[regions.us]\naddress = "us:7700"\n'
DISK = 'data_dir = "data"\n'
EU = 'region = "eu"\n'


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (US, "regions needs region"),
        (f'region = "us"\n{US}', "this cluster's own region"),
        (f"{EU}[regions.us]", "regions.us.address is required"),
        (f'{EU}{US}tokenfile = "x"', "did you mean token_file"),
        (f'{EU}{US}token_file = "{__file__}"', "token_file needs tls_ca"),
        (f'{EU}{US}tls_ca = "{__file__}"', "contains no PEM certificate"),
        (f'{EU}{DISK}journal = "write"\nregions_default = "copy"', "contradicts journal"),
        (f'{EU}{DISK}journal = "write"\n[namespaces.a]\nregions = "copy"', "contradicts journal"),
        (f'{EU}{DISK}[namespaces.a]\njournal = "write"\nregions = "invalidate"', "contradicts journal"),
        ('regions = "copy"', "regions_default"),
        ('[namespaces.a]\nregions = "copy"', "namespaces.a.regions = 'copy' needs region"),
        (f'{EU}consistency = "strict"\nregions_default = "copy"', "regions_default = 'copy' contradicts"),
        (f'{EU}consistency = "strict"\n[namespaces.a]\nregions = "invalidate"', "a.regions .* contradicts"),
    ],
)
def test_a_mistake_is_named(tmp_path: Path, text: str, words: str) -> None:
    (tmp_path / "node.toml").write_text(text)
    with pytest.raises(InvalidSettings, match=words):
        load_settings({"config": str(tmp_path / "node.toml")})


def test_a_node_with_tls_does_not_call_a_region_without(tmp_path: Path) -> None:
    given = {"region": "eu", "regions": {"us": {"address": "us:7700"}}}
    with pytest.raises(ValueError, match=r"regions\.us needs tls_ca"):
        Settings.model_validate(given | settings_of(Authority().issue(tmp_path)))


@pytest.mark.parametrize("copies", [1, 2, 5])
def test_all_records_share_the_queue_limit(copies: int) -> None:
    given = {"region": "eu", "regions": {"us": {"address": "us:7700"}}, "replication_factor": copies}
    config = regions_config(Settings.model_validate(given | {"region_queue_bytes": "4MiB"}))
    assert 4_000_000 < config.queue_bytes + config.lingering_bytes + config.backup_bytes <= 4 << 20
