"""Addresses of the form HOST:PORT, and gRPC targets."""

import ipaddress
import re

_CREDENTIALS = re.compile(r"@|://|(pass\w*|pwd|auth)=", re.IGNORECASE)


def may_have_password(text: str) -> bool:
    """Whether a message must not quote the text, as it looks like a URL or a connection string."""
    return _CREDENTIALS.search(text) is not None


def split_address(address: str) -> tuple[str, int]:
    """Splits "host:port" or "[v6]:port" into host and port; raises ValueError for anything else."""
    host, colon, port = address.rpartition(":")
    is_quotable = re.fullmatch(r"(\w+://)?[^@=?/]*/?", address) and not re.search(r"//.*:\D", address)
    shown = repr(address) if is_quotable else "an address that may contain a password"
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 65_535:
        raise ValueError(f"{shown} is not HOST:PORT")
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        scheme, slashes, _ = host.partition("//")
        if not is_quotable:
            raise ValueError(f"{shown} is not HOST:PORT")
        hint = f"leave out {scheme}//" if slashes else "an IPv6 address must be in [brackets]"
        raise ValueError(f"{shown} is not HOST:PORT ({hint})")
    return host.strip("[]"), int(port)


def split_list(addresses: str) -> list[str]:
    """Splits comma-separated addresses, ignoring spaces and empty items. Does not validate them."""
    return [part.strip() for part in addresses.split(",") if part.strip()]


def join_address(host: str, port: int) -> str:
    """Joins host and port; the inverse of split_address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_wildcard(host: str) -> bool:
    """Whether `host` is a wildcard address (0.0.0.0 or ::), which can be bound but not advertised."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def endpoint(target: str) -> tuple[str, int] | str:
    """Returns the host and port of an address, or the path of a Unix socket.

    Accepts HOST:PORT, and gRPC targets with the schemes dns, ipv4, ipv6 and unix; otherwise raises
    ValueError.
    """
    scheme, colon, rest = target.partition(":")
    if colon and scheme == "unix":
        return rest.removeprefix("//")
    if colon and scheme in ("dns", "ipv4", "ipv6"):
        return split_address(rest.rpartition("/")[2])
    return split_address(target)
