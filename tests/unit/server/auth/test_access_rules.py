"""What an access file may say, and whom it means."""

import hashlib
import ssl
import time
from pathlib import Path
from unittest.mock import Mock

import pytest
from grpc import StatusCode

from cacheservice.node.batches.columns import Reads
from cacheservice.node.operations import Delete
from cacheservice.server.auth.access import Access
from cacheservice.server.auth.rules import AccessFile, Rules
from cacheservice.server.codecs import columns
from cacheservice.util.certificates import names_in
from tests.certificates import Authority

APPLICATION = '[applications.a]\ncertificates = ["x"]\n'
NODES = '[nodes]\ncertificates = ["node.test"]\n'
TOKEN = hashlib.sha256(b"secret").hexdigest()


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "nodes: Field required"),
        ("[nodes]\ncertificates = []\n", "nodes.certificates: .* at least 1 item"),
        (NODES + "[applications.a]\n", "'a' needs certificates or tokens"),
        (NODES + '[applications."*"]\ncertificates = ["x"]\n', r"'\*' must have no certificates or tokens"),
        (NODES + "[operators.anonymous]\n", "'anonymous' can only be an application"),
        (NODES + '[applications.anonymous]\ncertificates = ["x"]\n', "'anonymous' must have no certificates"),
        (NODES + '[operators."*"]\n', r"'\*' can only be an application"),
        (
            NODES + '[operators.a]\ncertificates = ["node.test"]\n',
            "node.test stands for both",
        ),
        (NODES + '[operators.a]\ntokens = ["secret"]\n', "operators.a.tokens.0: String should match"),
        (
            NODES + '[applications.a]\ncertificates = ["x"]\nraed = [""]\n',
            "applications.a.raed: unknown key; did you mean read",
        ),
        (
            NODES + '[applications.a]\ncertificates = ["x"]\nread = ""\n',
            "applications.a.read: .* valid tuple",
        ),
        (
            f'{NODES}[applications."*"]\nread = {["a"] * 101}\n',
            r"applications.\*.read: .* at most 100 items",
        ),
        ("[nodes", "Expected"),
    ],
)
def test_invalid_rules_are_refused_by_name(tmp_path: Path, text: str, problem: str) -> None:
    file = tmp_path / "access.toml"
    file.write_text(text)
    with pytest.raises(ValueError, match=problem) as refused:
        AccessFile(file)
    assert str(refused.value).startswith(f"access_file: {file}: ")
    assert "secret" not in str(refused.value)


def test_a_file_that_is_missing(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"access_file: cannot read .*: No such file"):
        AccessFile(tmp_path / "none")


def test_callers_are_known_by_token_or_else_by_certificate() -> None:
    rules = Rules(
        f'{NODES}[operators.anna]\ntokens = ["sha256:{TOKEN}"]\ncertificates = ["anna", "spiffe://test/anna"]'
    )
    found = {
        sign: getattr(rules.caller(*sign), "name", None)
        for sign in [
            (("other", "spiffe://test/anna"), ""),
            (("node.test",), ""),
            ((), "secret"),
            (("node.test",), "secret"),
            (("anna",), "wrong"),
            (("*",), ""),
            ((), ""),
            ((f"sha256:{TOKEN}",), ""),
        ]
    }
    assert list(found.values()) == ["anna", "a node", "anna", "anna", None, None, None, None]


def test_the_hash_of_a_token_is_that_of_its_bytes() -> None:
    token = "gr\u00fc\u00df".encode()
    rules = Rules(f'{NODES}[operators.anna]\ntokens = ["sha256:{hashlib.sha256(token).hexdigest()}"]')
    assert rules.caller((), token.decode("latin-1")) is not None


def test_mail_addresses_in_certificates_are_no_names(tmp_path: Path) -> None:
    issued = Authority().issue(tmp_path, "a.test", "a@b.test", "10.0.0.1")
    certificate = ssl._ssl._test_decode_cert(str(issued.cert))  # type: ignore[attr-defined]
    assert {kind for kind, _ in certificate["subjectAltName"]} == {"DNS", "email", "IP Address"}
    assert names_in(certificate) == ("a.test", "10.0.0.1")


def test_all_others_may_be_an_application() -> None:
    rules = Rules(NODES + '[applications."*"]\nread = ["a:", "b:"]\n')
    caller = rules.caller(("whoever",), "")
    assert caller is not None
    assert rules.caller((), "") is None
    assert rules.caller(names_in({"subjectAltName": [("email", "a@b.test")]}), "") == caller
    assert rules.caller((), "wrong") is None
    for key in ("a:", "a:1", "b:\U0001f600"):
        assert caller.read.allows(key)
    for key in ("", "a", "c:1", "A:1"):
        assert not caller.read.allows(key)
    assert not caller.write.allows("a:1")
    assert caller.write.error("a:1").message == "* may not write 'a:1'"


def test_many_forbidden_or_invalid_keys_share_an_error(tmp_path: Path) -> None:
    """One error each stopped the node for seconds."""
    (tmp_path / "access.toml").write_text(NODES + '[applications."*"]\nread = ["a:"]\n')
    access = Access(AccessFile(tmp_path / "access.toml"))
    caller = access.authenticate(("whoever",), "")
    assert list(access.denied_keys(caller, ["a:1", "c:1", "a:2", ""], reads=True, writes=False)) == [1, 3]
    keys = [""] * 5_000
    for errors in (
        access.denied_keys(caller, keys, reads=True, writes=False),
        access.denied_operations(caller, [Delete(key) for key in keys]),
        columns.keys(keys).refused,
    ):
        assert len(errors) == len(keys)
        assert len(set(map(id, errors.values()))) == columns.MAX_DISTINCT_ERRORS + 1
    answer = columns.reads(Reads([], []).with_refused(errors))
    assert [error.index for error in answer.errors] == list(range(len(keys)))
    assert {error.status.code for error in answer.errors} == {StatusCode.INVALID_ARGUMENT.value[0]}


def test_a_file_that_may_be_read_at_last_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "access.toml"
    path.write_text(NODES)
    file = AccessFile(path)
    path.write_text(NODES + '[applications."*"]\n')
    with monkeypatch.context() as forbidden:
        forbidden.setattr("builtins.open", Mock(side_effect=PermissionError(13, "Permission denied")))
        assert not file.reload_if_changed()
    time.sleep(0.02)  # File systems have coarse clocks.
    path.chmod(0o640)
    assert file.reload_if_changed()


def test_a_file_that_becomes_unusable_changes_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "access.toml"
    path.write_text(NODES)
    file = AccessFile(path)
    rules = file.rules
    assert not file.reload_if_changed()
    path.write_text("[nodes")
    assert not file.reload_if_changed()
    assert file.rules is rules
    assert "keeping the previous rules" in caplog.text
    path.write_text(NODES + '[applications."*"]\nread = [""]\n')
    assert file.reload_if_changed()
    assert file.rules.caller(("whoever",), "") is not None


def test_a_node_keeps_the_rules_by_which_it_is_one(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """By the new ones it would refuse all others, which probably have the same file."""
    path = tmp_path / "access.toml"
    path.write_text(NODES)
    file = AccessFile(path, lambda: ("127.0.0.1", "node.test"))
    path.write_text(NODES.replace("node.test", "mistyped"))
    assert not file.reload_if_changed()
    assert file.rules.is_node(["node.test"])
    assert "does not list this node's certificate under [nodes] (127.0.0.1, node.test)" in caplog.text
    path.write_text(NODES.replace('"node.test"', '"node.test", "new"'))
    assert file.reload_if_changed()
    assert file.rules.is_node(["new"])


def test_refused_rules_apply_once_the_node_has_a_certificate_that_they_name(tmp_path: Path) -> None:
    path, names = tmp_path / "access.toml", ["node.test"]
    path.write_text(NODES)
    file = AccessFile(path, lambda: names)
    path.write_text(NODES.replace("node.test", "renewed.test"))
    assert not file.reload_if_changed()
    assert not file.reload_if_changed()
    names[:] = ["renewed.test"]
    assert file.reload_if_changed()
    assert file.rules.is_node(names)
    assert not file.reload_if_changed()
