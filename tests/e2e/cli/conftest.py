import pytest

from tests.e2e.patient_node import NO_DEATHS


@pytest.fixture(autouse=True)
def _commands_connect_patiently(patient_connections: None) -> None:
    """Each command makes new connections."""


@pytest.fixture
def no_deaths(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps unresponsive nodes in the ring of a later `patient_cluster`, so results stay incomplete."""
    monkeypatch.setenv(NO_DEATHS, "1")
