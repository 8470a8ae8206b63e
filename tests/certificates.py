"""Certificates for tests, of authorities that only they know."""

from datetime import datetime
from pathlib import Path

import trustme

from cacheservice.util.certificates import Tls

NAME = "cacheservice.test"
"""What certificates of nodes have beside the addresses."""


class Authority:
    """Signs certificates, and writes them into folders as cert-manager does."""

    def __init__(self) -> None:
        self._authority = trustme.CA()

    def issue(self, folder: Path, *names: str, not_after: datetime | None = None) -> Tls:
        """ca.crt, tls.crt and tls.key in the folder, in place of those that were there."""
        issued = self._authority.issue_cert(*(names or (NAME, "localhost", "127.0.0.1")), not_after=not_after)
        folder.mkdir(exist_ok=True)
        put(folder / "ca.crt", self._authority.cert_pem.bytes())
        put(folder / "tls.crt", b"".join(pem.bytes() for pem in issued.cert_chain_pems))
        put(folder / "tls.key", issued.private_key_pem.bytes())
        return Tls(folder / "ca.crt", folder / "tls.crt", folder / "tls.key")


def put(file: Path, data: bytes) -> None:
    """Replaces the file. Overwritten within a tick of the file system's clock, it could look unchanged."""
    new = file.with_name(f"{file.name}.new")
    new.write_bytes(data)
    new.replace(file)


def settings_of(tls: Tls) -> dict[str, object]:
    """The settings of a node with these files."""
    return {"tls_ca": tls.ca, "tls_cert": tls.cert, "tls_key": tls.key, "tls_server_name": tls.server_name}


def flags_of(tls: Tls) -> list[str]:
    """The same as flags, of `serve` and of the commands that call a cluster."""
    given = {name.replace("_", "-"): value for name, value in settings_of(tls).items() if value}
    return [part for name, value in given.items() for part in (f"--{name}", str(value))]
