"""Creates the gRPC servers of a node, and binds them to their addresses."""

import socket
from collections.abc import Callable, Iterable

from cacheservice.membership import Member, State
from cacheservice.rpc.builtin.server import BuiltinServer
from cacheservice.rpc.connection_pool import ConnectionPool
from cacheservice.rpc.grpcio import GrpcioServer
from cacheservice.rpc.server import CallerAccounts, MemoryBudget, Server, ServerOptions
from cacheservice.server.auth.access import Access
from cacheservice.server.config import Settings
from cacheservice.util.address import split_address


def rpc_servers(
    settings: Settings, options: ServerOptions, budget: MemoryBudget, access: Access, pool: ConnectionPool
) -> tuple[Server, Server]:
    """Returns a node's gRPC servers: the main one, and the plaintext one for `health_listen`."""
    # Without an access file there is one account, and the builtin server's `budget` already limits its calls.
    if access.has_rules or settings.transport == "grpcio":
        open_calls = access.budgets.add("open calls", budget.limit // 2)
        waiting_calls = access.budgets.add("waiting calls", budget.limit // 2)
        accounts = CallerAccounts(access.account_of_call, open_calls, waiting_calls)
        options = options._replace(accounts=accounts)
    plaintext = ServerOptions(
        options.max_message_bytes, accounts=options.accounts, scheduler=options.scheduler
    )
    if settings.transport == "grpcio":
        return GrpcioServer(options, pool), GrpcioServer(plaintext)
    return BuiltinServer(options, budget, settings.connection_limit, pool), BuiltinServer(plaintext, budget)


def own_host() -> str:
    """The address of this machine's host name, which other containers on its network can reach."""
    try:
        return str(socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM)[0][4][0])
    except OSError:
        return "127.0.0.1"


def front_end_addresses(members: Iterable[Member]) -> list[str]:
    """Returns the addresses to which clients may be sent. Members without a Redis port announce none."""
    serving = (each for each in members if each.state is State.ALIVE and each.is_in_ring)
    return [each.front_end_address for each in serving if each.front_end_address]


def bind(bind_port: Callable[[str, int], int], listen: str) -> int:
    """Binds a server to `listen` (HOST:PORT) and returns the port. Raises OSError that names the address."""
    host, port = split_address(listen)
    if host == "::" and not socket.has_dualstack_ipv6():
        host = "0.0.0.0"
    try:
        return bind_port(host, port)
    except (OSError, UnicodeError) as error:
        problem = getattr(error, "strerror", None) or str(error)
        raise OSError(f"cannot listen on {listen}: {problem}") from None
