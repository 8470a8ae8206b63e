"""The packages, the chart, the manifests and the samples all have the version in pyproject.toml."""

from scripts.write_version import ROOT, changes, version


def test_all_files_have_the_same_version() -> None:
    assert not list(changes(version())), "run `make version`"


def test_a_new_version_reaches_every_mention_in_the_chart_and_the_manifests() -> None:
    changed = changes("98.76.54")
    for path in ROOT / "deploy/helm/cacheservice/Chart.yaml", *ROOT.glob("deploy/k8s/base/*.yaml"):
        assert changed.get(path, old := path.read_text()) == old.replace(version(), "98.76.54")
