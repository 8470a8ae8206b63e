"""One client of the Redis port: parses its commands, executes them in order, and applies backpressure.

Consecutive commands on keys run together, as a `Window`. Any other command runs alone.

A client that lags behind its replies is slowed down. But one that has read none for a second may be unable to
before it has sent its whole pipeline, so the node reads ahead, and keeps the commands as far as they fit.

After a pause that was long enough for the node to be replaced, it begins no more commands from connections
that are closed by then, even if only for sending: their clients may have timed out, and written since. That
needs Linux, and a close can go unnoticed behind a pipeline of more than about 100 KiB.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sized
from contextlib import AbstractContextManager
from functools import partial
from time import monotonic
from types import CoroutineType
from typing import Any, Final, Protocol, TypeVar

from cacheservice.errors import value_too_large
from cacheservice.frontends.resp.batches import (
    COMMANDS_PER_STEP,
    FREE_BYTES,
    INITIAL_TRANSACTIONS,
    TURN_SECONDS,
    Batcher,
    Window,
)
from cacheservice.frontends.resp.clients import LARGE_BYTES, Client, Clients
from cacheservice.frontends.resp.errors import LOADING, NO_AUTH, Withheld, error_reply, outcome_of
from cacheservice.frontends.resp.execution import run_slices
from cacheservice.frontends.resp.long_commands import finish_window, run_to_end
from cacheservice.frontends.resp.many_keys import SLICED, Tally
from cacheservice.frontends.resp.multi_state import MultiState
from cacheservice.frontends.resp.output import Output
from cacheservice.frontends.resp.oversized import (
    discard,
    discard_before,
    find_values,
    lacked_room,
    outdated_names,
    refuse,
    replaced_names,
)
from cacheservice.frontends.resp.registry import LOCAL_NAMES, MAX_LOCAL_ARGUMENTS, Handler, find_local
from cacheservice.frontends.resp.requests import SET, WRITE, Request, as_eval, request_of
from cacheservice.frontends.resp.turns import TurnQueue
from cacheservice.resp.older_nodes import NEW_COMMANDS
from cacheservice.resp.protocol import Encoded, Error, Parser, ProtocolError, Reply, encode
from cacheservice.resp.scripting import SCRIPT_COMMANDS
from cacheservice.resp.slices import FOLLOW_UPS, any_unfinished
from cacheservice.resp.table import COMMANDS, lower_name, unknown_command
from cacheservice.rpc.connection_pool import ConnectionPool
from cacheservice.rpc.server import ConnectionBudget, internal_error, no_room
from cacheservice.server.config import Settings
from cacheservice.server.gateway import Caller, Deferred, Gateway, Publisher
from cacheservice.server.requests.script_cache import ScriptCache
from cacheservice.server.telemetry.databases import DatabaseSizes
from cacheservice.server.telemetry.redis_stats import RedisStats
from cacheservice.util.certificates import names_in
from cacheservice.util.sockets import has_hung_up

UNAUTHENTICATED_BYTES: Final = 16 * 1024
"""Maximum size of a command before authentication."""

_BEFORE_AUTH: Final = (b"auth", b"hello", b"quit", b"reset")
_MULTI: Final = (b"multi", b"exec", b"discard", b"unwatch")
_BEFORE_JOIN: Final = (*_BEFORE_AUTH, *_MULTI, b"client", b"command", b"config", b"info", b"select")
_WRITE_NOTHING: Final = frozenset((*_BEFORE_JOIN, b"ping", b"watch")) - {b"exec"}
_UNDIVIDED_BYTES: Final = 4 * 1024
"""Size up to which clients send a pipeline in one piece. redis-py divides it at 6,000 bytes."""
_READ_AHEAD_STEP: Final = 1 << 20
"""Reading ahead leaves this much of the budget free, and each so many bytes of it count as progress."""
_HTTP: Final = (b"post", b"host:")
"""Words that begin lines of an HTTP request. A web page could otherwise send commands in a request's body."""

T = TypeVar("T")


class ReadTracker(Protocol):
    """The part of `tracking.Tracking` that a connection calls."""

    def must_run_alone(self, args: list[bytes]) -> bool: ...

    def run(self, args: list[bytes], execute: Callable[[], Reply]) -> Reply: ...


class SentinelHooks(Protocol):
    """The part of `discovery.sentinel.Sentinel` that the rest of the port calls."""

    def check_anonymous(self, connection: Connection, args: list[bytes]) -> None: ...

    def listening(
        self, connection: Connection, name: bytes, is_pattern: bool, deliver: Callable[[str, bytes], None]
    ) -> AbstractContextManager[None] | None: ...

    def beside_topics(
        self, connection: Connection, glob: bytes | None, deliver: Callable[[str, bytes], None]
    ) -> AbstractContextManager[None]: ...


class Port:
    """The state that all connections of a node share."""

    def __init__(
        self,
        gateway: Gateway,
        settings: Settings,
        stats: RedisStats,
        clients: Clients,
        databases: DatabaseSizes,
        scripts: ScriptCache,
        pool: ConnectionPool,
    ) -> None:
        self.gateway = gateway
        self.pool = pool
        self.settings = settings
        self.stats = stats
        self.clients = clients
        self.databases = databases
        self.passwords = settings.passwords()
        self.batcher = Batcher(gateway, stats)
        self.turns = TurnQueue()
        self.max_value_bytes = int(settings.max_value_bytes)
        self.scripts = scripts
        self.started_at = monotonic()
        self.tracking_table: object = None
        """The TrackingTable, which only tracking.py uses."""
        self.directory: object = None
        """The Directory, which only discovery/ uses."""
        self.sentinel: SentinelHooks | None = None
        self.revise_misses: Callable[[Connection, list[Request], list[bytes]], Reply] | None = None
        """`StampedeGuard.revise`, if a namespace is protected."""
        self.tasks: set[asyncio.Task[object]] = set()
        """Tasks that are cancelled when the port closes."""
        self._loop = asyncio.get_running_loop()

    def spawn(self, coroutine: Coroutine[Any, Any, T], is_eager: bool = False) -> asyncio.Task[T]:
        """Runs a coroutine as a task. If it `is_eager`, it has run until it first waits on return."""
        task = asyncio.Task(coroutine, loop=self._loop, eager_start=is_eager)
        if not task.done():
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)
        return task


class Connection(Client):
    """A client's session. The listener passes on the events of its transport."""

    def __init__(self, port: Port, transport: asyncio.Transport) -> None:
        super().__init__(ConnectionBudget(port.clients.budget, is_bounded=True))
        self.port = port
        self.gateway = port.gateway
        self.turns = port.turns
        self.transport = transport
        self.caller = Caller("", names_in(transport.get_extra_info("peercert")))
        self.version = 2
        """The version of RESP: 2 or 3."""
        self.database = 0
        self.labels: dict[str, str] = {}
        """The client's "name", "lib-name" and "lib-ver"."""
        self.master_name = b""
        """The name in the client's latest SENTINEL command."""
        self.last_command = b"NULL"
        self.intercept: Handler | None = None
        """Gets every command instead of `execute`, as within MULTI."""
        self.multi = MultiState(self.budget, port.gateway.max_message_bytes)
        self.tally: Tally | None = None
        """Set from the first slice of a command until its reply."""
        self.subscriptions: Sized | None = None
        """The `pubsub.Subscriptions`, once the client has subscribed."""
        self.publisher = Publisher()
        self.tracking: ReadTracker | None = None
        """Set while CLIENT TRACKING is on."""
        self.is_shared = False
        """Whether a command has arrived while a protected miss was being answered, as from another caller."""
        self.last_lease: tuple[int, float] | None = None
        """If its latest protected miss got a lease: the key's hash, and until when it may look again."""
        self.on_close: list[Callable[[], None]] = []
        """Functions to call once, at RESET or when the connection closes."""
        self.unblock: Callable[[Reply], None] | None = None
        """Set during a blocking pop, which it ends with the given reply."""
        self.is_closed = False
        self._authorization = ""
        self._soon = asyncio.get_running_loop().call_soon
        self._parser = Parser(UNAUTHENTICATED_BYTES, self._on_parser_paused, SLICED)
        self._output = Output(transport, self.budget)
        self._next: list[bytes] | None = None
        """A parsed command that has not begun."""
        self._alone: list[bytes] | None = None
        """The command that runs alone, until it has its reply."""
        self._window: Window | None = None
        self._max_transactions = INITIAL_TRANSACTIONS
        self._window_done = self._on_window_done
        self._replies: list[bytes] = []
        self._pushes = bytearray()
        """Pushes that wait for the replies of the commands in progress."""
        self._push_bytes = 0
        self._input_waiter: asyncio.Future[None] | None = None
        self._charged = 0
        """Bytes of input and pushes that `regulate` has charged to the budget."""
        self._is_scheduled = False
        self._is_reading = True
        self._has_read_much = False
        """Whether a large read has paused reading until `_on_turn`. uvloop would read 8 MB in a row."""
        self._needs_input = True
        self._has_input_ended = False
        self._has_written = False
        """Whether a command of the client's present pipeline may have had an effect."""
        self._burst_bytes = 0
        """Bytes that have arrived since all commands were last answered."""

    def log_in(self, authorization: str) -> bool:
        """Identifies the client by "Bearer TOKEN", or by its certificate for "". Returns False if unknown.

        Raises Error, and ends the connection, beyond max_connections.
        """
        names = self.caller.certificate_names
        account = self.gateway.account_of(names, authorization)
        if account is None or not self._has_password(authorization):
            return False
        if not self.port.clients.admit(self, account):
            self.quit()
            raise Error("ERR max number of clients reached")
        self.caller = self.gateway.authenticate(names, authorization, "redis")
        self._authorization = authorization
        self._parser.max_bytes = int(self.port.settings.max_message_bytes)
        self._parser.find_values = find_values
        return True

    def _has_password(self, authorization: str) -> bool:
        passwords = self.port.passwords
        return passwords is None or passwords.accepts(authorization.removeprefix("Bearer ").encode("latin-1"))

    def reset(self) -> None:
        """Enters the state of a new connection. Raises the error of `log_in`."""
        self._run_close_hooks()
        self.version, self.database, self.intercept = 2, 0, None
        self.labels.pop("name", None)
        if not self.log_in(""):
            self.caller = Caller("", self.caller.certificate_names)
            self._parser.max_bytes, self._parser.find_values = UNAUTHENTICATED_BYTES, None
            self.port.clients.await_login(self)

    def execute(self, args: list[bytes]) -> Reply:
        """Executes one command alone. Returns or raises as a `Handler` does."""
        if self.tally is not None:
            return run_slices(self, [args])
        local = find_local(args)
        if local is not None:
            return local.run(self, args)
        if self.is_too_new(lower_name(args[0])):
            raise unknown_command(args)
        return run_to_end(self, args)

    def is_too_new(self, name: bytes) -> bool:
        """Whether some members lack the command of this name, which is in lower case."""
        return name in NEW_COMMANDS and self.gateway.has_older_members()

    def may_begin(self, size: int) -> bool:
        """Whether there is memory to execute commands of `size` bytes."""
        return size <= FREE_BYTES or not self.port.clients.is_overloaded(self)

    def count_refusal(self, args: list[bytes], reply: Reply) -> None:
        """Counts the reply to a command if it is an error that Redis would not have given."""
        self.port.stats.refusals.check_reply(args, reply)

    def send_part(self, data: bytes) -> None:
        """Sends the next bytes of the reply to the command in progress."""
        if not self.is_closed:
            self._replies.append(data)
            self._send_replies()
            self.regulate()

    def push(self, message: Reply) -> None:
        """Sends a message after the replies of all commands that have begun. Drops a client that lags."""
        if self.is_closed:
            return
        data = encode(message, self.version)
        limit, behind = self.port.clients.budget.per_connection, self.budget.unsent + self._push_bytes
        self._pushes.extend(data)
        self._push_bytes += len(data)
        self._schedule()
        if behind + min(len(data), limit // 2) > limit:  # One large message is no lag.
            self.port.clients.drop(self, "memory")
        else:
            self.regulate()

    def next_input(self) -> asyncio.Future[None]:
        """Returns a future that is done once a command waits behind those in progress, or the input ends."""
        waiter = self._input_waiter = asyncio.get_running_loop().create_future()
        self._notify_input(waiter)
        return waiter

    def _notify_input(self, waiter: asyncio.Future[None]) -> None:
        self._next = self._next or self._parse(False)
        if self._next is not None or self._has_input_ended or self._parser.held_bytes() > LARGE_BYTES:
            self._input_waiter = None
            waiter.set_result(None)

    @property
    def has_input_ended(self) -> bool:
        """Whether the client has closed its side, even behind commands that have not been read."""
        if self._has_input_ended or self._is_reading:
            return self._has_input_ended
        return self.transport.is_closing() or has_hung_up(self.transport.get_extra_info("socket"))

    def finish(self) -> None:
        """Stops reading, and closes once the commands that have arrived are answered."""
        self._has_input_ended = True
        if self.unblock is not None:
            self.unblock(None)
        self._schedule()

    def quit(self) -> None:
        """Closes after the reply to the current command."""
        size = self._parser.command_bytes
        self._parser, self._next = Parser(0), None
        self._parser.command_bytes = size  # A command that runs alone stays charged until it ends.
        self.finish()

    def abort(self) -> None:
        self.transport.abort()
        self.connection_lost()

    def is_revoked(self) -> bool:
        return not self._has_password(self._authorization) or (
            self.gateway.account_of(self.caller.certificate_names, self.caller.authorization) != self.account
        )

    def connection_made(self) -> None:
        self.port.clients.add(self)
        try:
            self.reset()
        except Error as error:
            self._reply(error)

    def data_received(self, data: bytes) -> None:
        if not self._has_input_ended:
            if self._needs_input and not self._parser.held_bytes():
                if self._burst_bytes + len(data) <= _UNDIVIDED_BYTES or self.idle_seconds > 1:
                    self._has_written = False
                self._burst_bytes = 0
            if self.stalled_seconds and self._is_deadlocked() and self._ends_step(len(data)):
                self.stalled_seconds = 0
            self._burst_bytes += len(data)
            self._parser.feed(data)
            if len(data) > LARGE_BYTES:
                self._has_read_much = True
                self._schedule()
            self._advance()

    def pause_writing(self) -> None:
        self._output.is_paused = True

    def resume_writing(self) -> None:
        self._output.is_paused = False
        self.idle_seconds = 0
        self._schedule()

    def connection_lost(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self.port.clients.remove(self)
            self._output.discard()
            self._pushes.clear()
            self._push_bytes = 0
            self.quit()
            self.regulate()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._soon(self._on_turn)

    def _on_turn(self) -> None:
        self._is_scheduled = self._has_read_much = False
        self._output.flush()
        self._advance()

    def _advance(self) -> None:
        """Begins as many commands as may begin now, and sends the replies that are ready."""
        self.port.pool.before_input()
        if self._input_waiter is not None:
            self._notify_input(self._input_waiter)
        if self.unblock is not None and self._push_bytes:  # A blocked client may never get its reply.
            self._take_pushes()
        is_drained = self._begin_commands()
        if self.is_closed:
            self._clean_up()
        elif self._replies and not self._awaits_exec():
            self._send_replies()
        self._needs_input = is_drained
        self.regulate()
        if is_drained and self._has_input_ended and not (self.budget.unsent or self.transport.is_closing()):
            self.transport.close()

    def _awaits_exec(self) -> bool:
        """Whether the only replies are those to MULTI and its commands, which can leave with that to EXEC."""
        count = len(self._replies)
        is_executing = self.is_busy and self._alone is not None and self.last_command == b"exec"
        return is_executing and count <= COMMANDS_PER_STEP and count == len(self.multi.commands) + 1

    def _begin_commands(self) -> bool:
        """Begins commands until one has to wait or the turn is over. Returns whether more input is needed."""
        until, left = 0.0, COMMANDS_PER_STEP
        while not (self.is_busy or self.is_closed):
            if self._push_bytes and self._window is None:
                self._take_pushes()
            if self.budget.unsent and (self.account is None or not self.budget.has_room(0)):
                break
            if self._window is None and not self._fill_window():
                self.is_busy = True
                self.gateway.scheduler.call_soon("pipeline", self._fill_long_window)
            elif self._window is not None:
                self.is_busy = True
                self.port.batcher.submit(self._window)
            elif self._next is None:
                return not (self._parser.is_paused or self.is_busy)
            elif self._is_scheduled:
                break
            elif not left or (until and monotonic() > until):
                self._is_scheduled = True
                self.gateway.scheduler.call_soon("pipeline", self._on_turn)
                break
            else:
                until, left = until or monotonic() + TURN_SECONDS, left - 1
                self._run_alone(self._next)
        return False

    def _take_pushes(self) -> None:
        self._replies.append(bytes(self._pushes))
        self._pushes.clear()
        self._push_bytes = 0

    def _send_replies(self) -> None:
        data = self._replies[0] if len(self._replies) == 1 else b"".join(self._replies)
        self._replies = []
        if self.is_busy:  # The next replies may be ready in this turn, and can share the system call.
            self._output.queue(data)
            self._schedule()
        else:
            self._output.send(data)

    def _fill_long_window(self) -> None:
        try:
            if self._fill_window():
                assert self._window is not None
                self.port.batcher.submit_long(self._window)
            else:
                self.gateway.scheduler.call_soon("pipeline", self._fill_long_window)
        except Exception:
            internal_error()
            self.is_busy = False
            self.abort()
        self.regulate()

    def _fill_window(self) -> bool:
        """Moves the next commands that can run together to `_window`. Leaves the one after them in `_next`.

        Returns whether the window is complete. If not, it has moved COMMANDS_PER_STEP; call it again.
        """
        colocation, left = self.gateway.colocation, COMMANDS_PER_STEP
        while True:
            window = self._window
            args = self._next = self._next or self._parse(window is None)
            if (
                args is None
                or self._parser.is_slice
                or self._parser.is_abridged
                or self.intercept is not None
                or self.account is None
                or not self.gateway.is_open()
            ):
                break
            if not left:
                return False
            left -= 1
            name = lower_name(args[0])
            size = self._parser.command_bytes
            if name in LOCAL_NAMES:
                script = self._known_script(name, args)
                if script is None:
                    break
                args, size = script, size + len(script[1])
            elif self.is_too_new(name) or (self.tracking is not None and self.tracking.must_run_alone(args)):
                break
            if self._outdated_by(args) or not self.may_begin(
                size + (0 if window is None else window.request_bytes)
            ):
                break
            try:
                request = request_of(name, args, self.version, self.database, colocation)
            except Exception:
                break  # Run alone, the command is split across hash tags, or gets its error reply.
            if colocation.names:
                request.colocated_in = colocation.namespace_of(request.keys[0])
            request.name = name
            if window is None:
                window = self._window = Window(
                    self.caller,
                    self.version,
                    self.database,
                    self.budget,
                    self._window_done,
                    self._max_transactions,
                    self.port.revise_misses is not None,
                )
            request.args = args
            if not window.add(request, size):
                break
            self._consume_next(name)
        return True

    def _known_script(self, name: bytes, args: list[bytes]) -> list[bytes] | None:
        """Returns `as_eval` of a command that may join a window as a script."""
        may_join = name in SCRIPT_COMMANDS and self.port.settings.redis_scripts and self.tracking is None
        return (
            as_eval(self.port.scripts, name, args)
            if may_join and 2 < len(args) <= MAX_LOCAL_ARGUMENTS
            else None
        )

    def _parse(self, may_reply: bool) -> list[bytes] | None:
        try:
            return self._parser.next_command()
        except ProtocolError as error:
            if may_reply:  # Otherwise the parser raises it again after the earlier commands.
                self.port.stats.dropped["protocol"] += 1
                self._alone, self.tally = [b""], None
                self._reply(Error(f"ERR Protocol error: {error}"))
                self.quit()
            return None

    def _on_parser_paused(self) -> None:
        self.gateway.scheduler.call_soon("command", self._resume_parser)

    def _resume_parser(self) -> None:
        self._parser.is_paused = False
        self._advance()

    def _consume_next(self, name: bytes) -> None:
        self._next, self.idle_seconds, self.last_command = None, 0, name
        if self.tally is None:
            self.port.stats.count_command(name)

    def _on_window_done(self) -> None:
        window = self._window
        assert window is not None
        self._max_transactions = window.next_max_transactions()
        requests, replies = window.requests, window.take_replies()
        self._window, self.is_busy = window if window.requests else None, False
        outdated: list[bytes] | None = None
        try:
            for row, reply in enumerate(replies):
                request = requests[row]
                if (request.kind == SET or request.kind == WRITE) and not request.is_withheld:
                    self._has_written = True
                if reply[0] == ord("-"):
                    self.count_refusal([request.name], request.error or Encoded(reply))
                    if request.kind == WRITE and lacked_room(Encoded(reply)):
                        outdated = (outdated or []) + replaced_names(request.args)
                    if request.is_withheld and row == len(requests) - 1:
                        replies[row] = self._as_loading(reply)
            if outdated:
                self._reply(discard_before(self, outdated, partial(finish_window, self, requests, replies)))
            elif any_unfinished(replies):
                self._reply(finish_window(self, requests, replies))
            elif self.port.revise_misses is None or self.is_closed:
                self._replies.extend(replies)
            else:
                self._reply(self.port.revise_misses(self, requests, replies))
            self._advance()
        except Exception:  # The other connections of the batch must still get their replies.
            internal_error()
            self.abort()

    def _as_loading(self, withheld: bytes) -> bytes:
        """Turns a withheld command's ERR into LOADING, unless resending its pipeline could repeat a write.

        So it must be the last command. The refusal has taken long enough for any others to arrive.
        """
        self._next = self._next or self._parse(False)
        if self._has_written or self._next is not None or self._parser.held_bytes():
            return withheld
        return b"-LOADING" + withheld.removeprefix(b"-ERR")

    def _run_alone(self, args: list[bytes]) -> None:
        name = lower_name(args[0])
        self._consume_next(name if name in LOCAL_NAMES or name in COMMANDS else b"unknown")
        if self._parser.is_slice:
            tally = self.tally = self.tally or Tally()
            tally.is_last = not self._parser.has_more_slices()
        if name in _HTTP:
            self.port.clients.drop(self, "protocol")
            return
        self._alone = args
        try:
            if self.account is None and name not in _BEFORE_AUTH:
                if self.port.sentinel is None:
                    raise Error(NO_AUTH)
                self.port.sentinel.check_anonymous(self, args)
            if not self.gateway.is_open() and name not in _BEFORE_JOIN:
                if self.intercept is not None or name == b"watch":
                    self.multi.has_failed = True  # The node may join before the rest of the transaction.
                raise Error(LOADING)
            if self._parser.is_abridged:
                reply = self._refuse_abridged(args)
            elif self.tracking is None:
                reply = self._dispatch(args)
            else:
                reply = self.tracking.run(args, partial(self._dispatch, args))
        except Exception as error:
            reply = error_reply(error)
        self._reply(reply)

    def _dispatch(self, args: list[bytes]) -> Reply:
        if self.intercept is not None:
            return self.intercept(self, args)
        if names := self._outdated_by(args):
            error = value_too_large(max(map(len, args)), self.port.max_value_bytes)
            return refuse(self, names, error_reply(error))
        if self.tally is None and not self.may_begin(self._parser.command_bytes):
            raise no_room()
        return self.execute(args)

    def _refuse_abridged(self, args: list[bytes]) -> Reply:
        error = Error(f"ERR a command must be at most {self._parser.max_bytes} bytes (max_message_bytes)")
        if self.intercept is None:
            return discard(self, replaced_names(args), error)
        if self.version == 3 or not self.subscriptions:  # Otherwise it is these that intercept, not MULTI.
            self.multi.overflow(args)
        return error

    def _outdated_by(self, args: list[bytes]) -> list[bytes] | None:
        limit = self.port.max_value_bytes
        return outdated_names(args, limit) if self._parser.command_bytes > limit else None

    def _reply(self, reply: object) -> None:
        if isinstance(reply, CoroutineType):
            self.is_busy = True
            task = self.port.spawn(reply, is_eager=True)
            self.is_busy = False
            self._reply(outcome_of(Deferred(task)) if task.done() else Deferred(task))
        elif isinstance(reply, Deferred):
            self.is_busy = True
            reply.future.add_done_callback(partial(self._on_command_done, reply))
        elif self.tally is not None:
            tally = self.tally
            tally.add(reply)
            if tally.is_last:
                self.tally = None
                self._reply(tally.reply)
        else:
            args, self._alone = self._alone, None
            if args is not None and self.account is not None and isinstance(reply, (Error, Encoded)):
                self.count_refusal(args, reply)
            encoded = encode(reply, self.version)
            if isinstance(reply, Withheld):
                encoded = self._as_loading(encoded)
            elif args is not None and self.intercept is None and self.last_command not in _WRITE_NOTHING:
                self._has_written = True
            self._replies.append(encoded)

    def _on_command_done(self, reply: Deferred[object], _: object) -> None:
        self.is_busy = False
        self._reply(outcome_of(reply))
        self._advance()

    def regulate(self) -> None:
        """Charges the budget for input and pushes, and pauses or resumes reading."""
        unparsed = self._parser.held_bytes()
        commands = 0 if self._window is None else self._window.request_bytes
        if self._next is not None or (self.is_busy and self._window is None):
            commands += self._parser.command_bytes
        held = unparsed + self._push_bytes + commands
        if held <= FREE_BYTES and not (self._charged or self.budget.held or self.executing_bytes):
            return
        if held > self._charged:
            self.budget.hold(held - self._charged)
        else:
            self.budget.free(self._charged - held)
        self._charged = held
        clients, is_large = self.port.clients, unparsed > LARGE_BYTES
        executing = commands + self.multi.size if self.is_busy else 0
        if executing != self.executing_bytes:
            clients.set_executing(self, executing)
        if self.is_closed:
            return
        is_paused = self._parser.is_paused  # Such a client keeps its place among the uploads.
        wants_more = is_large and (self._needs_input or is_paused or self._may_read_ahead(unparsed))
        may_upload = clients.may_upload(self, wants_more)
        should_read = (may_upload and not (is_paused or self._has_read_much)) or not is_large
        if should_read != self._is_reading and not self._has_input_ended:
            self._is_reading = should_read
            if should_read:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()
        clients.enforce_budget()

    def _is_deadlocked(self) -> bool:
        """Whether the client's commands wait for it to read, and it has not done so since the last tick."""
        return self.idle_seconds > 0 and self._output.is_paused and not self.budget.has_room(0)

    def _ends_step(self, size: int) -> bool:
        return self._burst_bytes % _READ_AHEAD_STEP + size >= _READ_AHEAD_STEP

    def _may_read_ahead(self, unparsed: int) -> bool:
        shared = self.port.clients.budget
        has_room = unparsed < shared.per_connection and not shared.is_overdrawn_by(_READ_AHEAD_STEP)
        return has_room and self._is_deadlocked()

    def _clean_up(self) -> None:
        """Releases the state of a closed connection, once no command can add to it."""
        self._replies = []
        if not self.is_busy:
            if self._window is not None:
                # Scripts behind a postponed one may have run, and their messages must still be published.
                ran = [each for each in self._window.requests if (each.reply or b"").startswith(FOLLOW_UPS)]
                if ran:
                    self.port.spawn(finish_window(self, ran, [each.reply or b"" for each in ran]))
                self._window.release()
                self._window = None
            self._run_close_hooks()

    def _run_close_hooks(self) -> None:
        self.multi.clear()
        while self.on_close:
            self.on_close.pop()()
