"""Runs a node as the main task of a process, until a signal stops it."""

import asyncio
import logging
import sys
from collections.abc import Callable, Sequence

from cacheservice.errors import NodeIdTaken
from cacheservice.persistence.names import UnusableFiles
from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from cacheservice.server.process.stop_signals import ignore_stop_signals, on_stop_signal

_log = logging.getLogger(__name__)

SWITCH_SECONDS = 0.000_5
"""The GIL's switch interval: a tenth of Python's default.

Snapshot threads briefly need the GIL several times per block. With the default, they would spend more time
waiting for the event loop than working.
"""


async def serve(
    settings: Settings,
    siblings: Sequence[str] = (),
    on_start: Callable[[], None] = lambda: None,
    parent_started_us: int = 0,
    *,
    lends: bool = False,
) -> None:
    """Runs a node until SIGTERM or SIGINT. Calls `on_start` once its address is bound.

    With `lends`, evictable entries get what is unused of memory_limit, even beyond max_memory.
    """
    sys.setswitchinterval(SWITCH_SECONDS)
    stopped = asyncio.Event()
    on_stop_signal(stopped.set)
    server = NodeServer(settings, siblings, parent_started_us)
    address = await server.start()
    on_start()
    if settings.redis_password_file is not None and _tls(settings) != "required":
        _log.info(
            "The password protects only the Redis port: anyone who can connect to the gRPC port, %s, has "
            "full access. open_grpc says that the network restricts it (docs/operations/security.md)",
            settings.listen,
        )
    elif settings.access_file is None:
        _log.info(
            "%s has full access. Set access_file to restrict it (docs/operations/security.md)",
            "Access control is off: anyone with a certificate signed by tls_ca"
            if _tls(settings) == "required"
            else "Authentication is off: anyone who can connect",
        )
    server.limit_process_memory(lends=lends)
    stop_requested = asyncio.create_task(stopped.wait())
    joining = asyncio.create_task(_get_ready(server))
    await asyncio.wait((stop_requested, joining, server.name_taken), return_when=asyncio.FIRST_COMPLETED)
    if joining.done() and not server.name_taken.done():
        try:
            await joining
        except UnusableFiles:
            await server.stop()
            raise
        names = settings.node_id, address, settings.cluster_id
        _log.info("ready node=%s address=%s cluster=%s tls=%s", *names, _tls(settings))
    else:
        joining.cancel()
    await asyncio.wait((stop_requested, server.name_taken), return_when=asyncio.FIRST_COMPLETED)
    has_lost_id = server.name_taken.done() and not stopped.is_set()
    stop_requested.cancel()
    ignore_stop_signals()
    _log.info("stopping")
    await server.stop()
    _log.info("stopped")
    if has_lost_id:
        raise NodeIdTaken(
            f"another running process, at {server.name_taken.result()}, has the id {settings.node_id!r}; "
            "node ids must be distinct: give this node another --node-id, or stop that process"
        )


async def _get_ready(server: NodeServer) -> None:
    await server.join()
    await server.until_ready()


def _tls(settings: Settings) -> str:
    """Describes the TLS mode for the log: off, on, or required (callers need a certificate)."""
    if settings.tls_cert is None:
        return "off"
    return "required" if settings.tls_client_auth == "require" else "on"
