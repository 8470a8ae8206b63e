"""The committed vectors agree with the Python client."""

import pytest

from cacheservice.client.loading.sql_states import kind_of_state
from cacheservice.client.values.values import Values, decompress
from cacheservice.v1.cache_pb2 import ErrorKind
from clients.conformance.write_vectors import error_vectors, files, value_vectors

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


def test_the_codes_of_databases_have_their_kinds() -> None:
    vectors = error_vectors()
    for vector in (*vectors["sqlstates"], *vectors["mysql"]):
        kind = kind_of_state(vector["state"], vector.get("number", 0))
        assert (ErrorKind.Name(kind) if kind else "UNKNOWN").endswith(vector["kind"]), vector
