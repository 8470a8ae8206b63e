"""The committed vectors agree with the Python client."""

from __future__ import annotations

import pytest

from cacheservice.client.values.values import Values, decompress
from clients.conformance.write_vectors import files, value_vectors

pytestmark = pytest.mark.e2e


def test_the_files_are_up_to_date() -> None:
    for path, content in files().items():
        assert path.read_text() == content


def test_stored_values_are_read_or_refused() -> None:
    vectors = value_vectors()
    for vector in vectors["compression"]:
        assert decompress(bytes.fromhex(vector["stored"])).hex() == vector["plain"]
    for vector in vectors["undecodable"]:
        assert not Values(None, 0).can_decode(bytes.fromhex(vector["stored"]))
