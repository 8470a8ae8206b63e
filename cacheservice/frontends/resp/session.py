"""The commands that set up and describe a connection."""

import re
from collections.abc import Callable

from cacheservice.errors import Unauthenticated
from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.pubsub import Subscriptions
from cacheservice.frontends.resp.registry import command
from cacheservice.frontends.resp.tracking import Tracking
from cacheservice.frontends.resp.transactions import is_in_multi
from cacheservice.keys import DATABASES
from cacheservice.resp.protocol import OK, Error, Map, Reply, Status, Verbatim
from cacheservice.resp.table import SYNTAX, integer, shown, wrong_arity
from cacheservice.util.address import join_address

REDIS_VERSION = "7.4.0"
"""The version by which clients choose their commands: the first with expiring hash fields."""
HELLO_VERSION = "8.0.0"
"""From this version on, rueidis and valkey-go probe with CLUSTER SHARDS, which no other client needs."""
MAX_LABEL_BYTES = 256

_PONG = Status("PONG")
_WRONG_PASSWORD = "WRONGPASS invalid username-password pair or user is disabled."


@command("ping", -1)
def ping(_: Connection, args: list[bytes]) -> Reply:
    if len(args) > 2:
        raise wrong_arity("ping")
    return args[1] if len(args) == 2 else _PONG


@command("echo", 2)
def echo(_: Connection, args: list[bytes]) -> Reply:
    return args[1]


@command("quit", -1)
def quit_(connection: Connection, _: list[bytes]) -> Reply:
    connection.quit()
    return OK


@command("reset", 1)
def reset(connection: Connection, _: list[bytes]) -> Reply:
    connection.reset()
    return Status("RESET")


@command("select", 2, "A database other than 0 is a prefix of keys.")
def select(connection: Connection, args: list[bytes]) -> Reply:
    number = integer(args[1])
    if not 0 <= number < DATABASES:
        raise Error("ERR DB index is out of range")
    connection.database = number
    return OK


@command(
    "auth",
    -2,
    "The password is one of `redis_password_file` or a token of the access file, and the user name is "
    "ignored. Without either file, a password alone is an error, and any user with a password is accepted.",
)
def auth(connection: Connection, args: list[bytes]) -> Reply:
    if len(args) > 3:
        raise Error(SYNTAX)
    if len(args) == 2 and connection.port.passwords is None and connection.port.settings.access_file is None:
        raise Error(
            "ERR AUTH <password> called without any password configured for the default user. "
            "Are you sure your configuration is correct?"
        )
    _log_in(connection, args[-1])
    return OK


def _log_in(connection: Connection, token: bytes) -> None:
    authorization = "Bearer " + token.decode("latin-1")
    try:
        connection.gateway.authenticate(connection.caller.certificate_names, authorization, "")
    except Unauthenticated:
        raise Error(_WRONG_PASSWORD) from None
    if not connection.log_in(authorization):
        raise Error(_WRONG_PASSWORD)


@command("hello", -1, f"Reports Redis {HELLO_VERSION}, whereas `INFO` reports {REDIS_VERSION}.")
def hello(connection: Connection, args: list[bytes]) -> Reply:
    not_a_number = "ERR Protocol version is not an integer or out of range"
    version = integer(args[1], not_a_number) if len(args) > 1 else connection.version
    if version not in (2, 3):
        raise Error("NOPROTO unsupported protocol version")
    token, labels, at = None, {}, 2
    while at < len(args):
        if args[at].lower() == b"auth" and at + 2 < len(args):
            token, at = args[at + 2], at + 3
        elif args[at].lower() == b"setname" and at + 1 < len(args):
            labels["name"], at = _label("Client names", args[at + 1]), at + 2
        else:
            raise Error(f"ERR Syntax error in HELLO option '{shown(args[at])}'")
    if token is not None:
        _log_in(connection, token)
    if connection.account is None and connection.port.settings.redis_sentinel_auth == "required":
        raise Error(
            "NOAUTH HELLO must be called with the client already authenticated, or with AUTH. "
            "For a client of Sentinel, see redis_sentinel_auth"
        )
    connection.labels.update(labels)
    connection.version = version
    server = ["server", "redis", "version", HELLO_VERSION, "proto", version, "id", connection.id]
    return Map([*server, "mode", "standalone", "role", "master", "modules", []])


def _label(field: str, value: bytes) -> str:
    if len(value) > MAX_LABEL_BYTES:
        raise Error(f"ERR {field} must be at most {MAX_LABEL_BYTES} bytes")
    if not re.fullmatch(rb"[!-~]*", value):
        raise Error(f"ERR {field} cannot contain spaces, newlines or special characters.")
    return value.decode()


@command("client|id", 2)
def client_id(connection: Connection, _: list[bytes]) -> Reply:
    return connection.id


@command("client|getname", 2)
def client_getname(connection: Connection, _: list[bytes]) -> Reply:
    return connection.labels.get("name") or None


@command("client|setname", 3, f"At most {MAX_LABEL_BYTES} bytes.")
def client_setname(connection: Connection, args: list[bytes]) -> Reply:
    connection.labels["name"] = _label("Client names", args[2])
    return OK


@command("client|setinfo", 4, f"At most {MAX_LABEL_BYTES} bytes.")
def client_setinfo(connection: Connection, args: list[bytes]) -> Reply:
    field = shown(args[2])
    if field.lower() not in ("lib-name", "lib-ver"):
        raise Error(f"ERR Unrecognized option '{field}'")
    connection.labels[field.lower()] = _label(field, args[3])
    return OK


_FIELDS = "Has the fields of Redis 7. Those of its buffers are 0, and `cmd` has no subcommand."


@command("client|info", 2, _FIELDS)
def client_info(connection: Connection, _: list[bytes]) -> Reply:
    return Verbatim(_describe(connection))


@command("client|list", -2, f"{_FIELDS} Lists the clients of this node, and to an application only its own.")
def client_list(connection: Connection, args: list[bytes]) -> Reply:
    is_wanted = _client_filter(args[2:])
    clients = [each for each in connection.port.clients.by_id.values() if isinstance(each, Connection)]
    visible = [each for each in clients if connection.account in ("", each.account)]
    return Verbatim("".join(map(_describe, filter(is_wanted, visible))))


def _client_filter(options: list[bytes]) -> Callable[[Connection], bool]:
    if not options:
        return lambda _: True
    if options[0].lower() == b"id" and options[1:]:
        ids = {integer(each, "ERR Invalid client ID") for each in options[1:]}
        return lambda client: client.id in ids
    if options[0].lower() != b"type" or len(options) != 2:
        raise Error(SYNTAX)
    kind = options[1].lower()
    if kind not in (b"normal", b"pubsub", b"master", b"primary", b"replica", b"slave"):
        raise Error(f"ERR Unknown client type '{shown(options[1])}'")
    return lambda client: kind == (b"pubsub" if client.subscriptions else b"normal")


def _describe(connection: Connection) -> str:
    peer, own = (connection.transport.get_extra_info(name) for name in ("peername", "sockname"))
    socket, tracking = connection.transport.get_extra_info("socket"), Tracking.of(connection)
    held = connection.subscriptions if isinstance(connection.subscriptions, Subscriptions) else None
    flags = {"P": held, "x": is_in_multi(connection), "b": connection.unblock, "t": tracking is not None}
    fields = {
        "id": connection.id,
        "addr": join_address(*peer[:2]) if peer else "",
        "laddr": join_address(*own[:2]) if own else "",
        "fd": socket.fileno() if socket else -1,
        "name": "",
        "age": connection.age_seconds,
        "idle": connection.idle_seconds,
        "flags": "".join(flag for flag, is_set in flags.items() if is_set) or "N",
        "db": connection.database,
        **(held.sizes() if held else dict.fromkeys(("sub", "psub", "ssub"), 0)),
        "multi": len(connection.multi.commands) if is_in_multi(connection) else -1,
        "watch": len(connection.multi.watched),
        **dict.fromkeys(("qbuf", "qbuf-free", "argv-mem", "multi-mem", "rbs", "rbp", "obl", "oll"), 0),
        "omem": connection.budget.unsent,
        "tot-mem": connection.budget.held,
        "events": "rw" if connection.budget.unsent else "r",
        "cmd": connection.last_command.decode(),
        "user": connection.caller.name if connection.port.settings.access_file else "default",
        "redir": -1 if tracking is None else tracking.redirect,
        "resp": connection.version,
        "lib-name": "",
        "lib-ver": "",
    }
    return " ".join(f"{name}={value}" for name, value in (fields | connection.labels).items()) + "\n"


@command("readonly", 1, "Has no effect.")
@command("readwrite", 1, "Has no effect.")
def read_mode(_connection: Connection, _: list[bytes]) -> Reply:
    return OK
