"""Parses the URLs of import sources without exposing their passwords.

A misspelt URL can have its password anywhere, so errors never quote it. Messages contain only a host and port
that were parsed unambiguously.
"""

import re
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, urlsplit

URL_OPTIONS: Final = ("db", "username", "password", "client_name", "socket_timeout", "socket_connect_timeout")
TLS_OPTIONS: Final = (
    "ssl_ca_certs",
    "ssl_ca_path",
    "ssl_certfile",
    "ssl_keyfile",
    "ssl_password",
    "ssl_cert_reqs",
    "ssl_check_hostname",
    "ssl_ciphers",
)

_HOST: Final = re.compile(r"[\w.-]*|[0-9a-fA-F:.]+(%\w+)?")
_DATABASE: Final = re.compile(r"[0-9]{0,9}")
_ESCAPING: Final = (
    "A password with / ? # & [ or ] has to be percent-encoded, or given in the variable REDISCLI_AUTH"
)


class RedisAddress(NamedTuple):
    name: str
    """The address for messages and files: without user, password and options."""
    database: int | None
    """Number of the database; None if the URL has none."""


def redis_address(url: str) -> RedisAddress:
    """Checks a redis:// or rediss:// URL.

    Raises ValueError if it has a part that redis-py would ignore, or fail on later.
    """
    try:
        parts = urlsplit(url)
        host, _ = parts.hostname or "", parts.port
    except ValueError:
        host = None
    if host is None or "#" in url or "@" in parts.path or not _HOST.fullmatch(host):
        raise ValueError(f"it is not redis://USER:PASSWORD@HOST:PORT/DATABASE. {_ESCAPING}")
    if parts.scheme not in ("redis", "rediss") or "://" not in url:
        raise ValueError("it has to begin with redis:// or rediss://")
    options = parse_qsl(parts.query, keep_blank_values=True)
    _check_option_names(url, parts.scheme, options)
    in_path = parts.path.strip("/")
    database = next((value for name, value in options if name == "db" and value), in_path)
    if not (_DATABASE.fullmatch(in_path) and _DATABASE.fullmatch(database)):
        raise ValueError("only the number of a database can follow the port, as in redis://HOST:PORT/3")
    server = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"
    return RedisAddress(f"{server}/{database}", int(database)) if database else RedisAddress(server, None)


def _check_option_names(url: str, scheme: str, options: list[tuple[str, str]]) -> None:
    """Raises ValueError for an unknown option, and names it unless it may be part of a password."""
    known = URL_OPTIONS + (TLS_OPTIONS if scheme == "rediss" else ())
    for position, (name, value) in enumerate(options):
        if name not in known:
            # Otherwise it may be the rest of a password that contains ? or &.
            is_a_name = position == 0 and value and "@" not in url and re.fullmatch(r"[a-z_]+", name)
            problem = f"no option {name!r}" if is_a_name else "no such option"
            raise ValueError(f"{scheme}:// has {problem}, only {', '.join(known)}. {_ESCAPING}")
