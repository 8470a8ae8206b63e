"""Counts and logs the commands that the Redis port refuses although Redis would accept them.

Libraries take such errors for misses, or ignore them, so nobody else would tell the operator.
"""

import logging
from collections.abc import Container
from time import monotonic

from cacheservice.resp.protocol import Encoded, Error, Reply
from cacheservice.resp.refusals import TO_DO, label_of, refusal_of
from cacheservice.resp.scripting import SCRIPT_COMMANDS
from cacheservice.resp.table import COMMANDS
from cacheservice.telemetry.otel import Labels
from cacheservice.v1.admin_pb2 import Problem, RedisRefusal

_log = logging.getLogger(__name__)

RECENT_MINUTES = 15
"""Time for which `cacheservice status` warns of a refusal. The Prometheus alert uses the same time."""


class Refusals:
    """The refusals of one node, by command and reason. Both come from fixed sets."""

    def __init__(self) -> None:
        self.local_names: Container[bytes] = ()
        """The commands that the front end handles itself."""
        self._rows: dict[tuple[str, str], RedisRefusal] = {}
        self._last_at: dict[tuple[str, str], float] = {}

    def check_reply(self, args: list[bytes], reply: Reply) -> None:
        """Counts a reply to a client if it is a refusal.

        A script's reply is skipped, as it may be any error. The primary that runs it counts its refusals.
        """
        if isinstance(reply, Error):
            self.check_error(args, reply.text)
        elif (
            isinstance(reply, Encoded)
            and reply.data.startswith(b"-")
            and args[0].lower() not in SCRIPT_COMMANDS
        ):
            self.check_error(args, reply.data[1:-2].decode(errors="replace"))

    def check_error(self, args: list[bytes], text: str) -> None:
        """Counts the error of a command if it is a refusal."""
        if (refusal := refusal_of(args, text)) is not None:
            self.count(args, *refusal)

    def count(self, args: list[bytes], reason: str, advice: str) -> None:
        """Counts a refusal, and logs the first of its kind."""
        name = args[0].lower()
        command = label_of(args, name in COMMANDS or name in self.local_names)
        if (command, reason) not in self._rows:
            self._rows[command, reason] = RedisRefusal(command=command, reason=reason)
            _log.warning(
                "refused the Redis command %s (%s); further ones are only counted: %s",
                command,
                reason,
                advice,
            )
        self._rows[command, reason].count += 1
        self._rows[command, reason].advice = advice  # The latest may name another database.
        self._last_at[command, reason] = monotonic()

    def counts(self) -> dict[Labels, float]:
        return {
            (("cacheservice.operation", command), ("cacheservice.reason", reason)): row.count
            for (command, reason), row in self._rows.items()
        }

    def latest_first(self) -> list[RedisRefusal]:
        for kind, row in self._rows.items():
            row.seconds_ago = monotonic() - self._last_at[kind]
        return sorted(self._rows.values(), key=lambda row: row.seconds_ago)

    def warnings(self) -> list[Problem]:
        """Returns a warning for each recent refusal, without a count, so that those of all nodes merge."""
        return [
            Problem(
                cause="redis-commands-are-refused",
                reason=f"the Redis command {row.command} was refused in the last {RECENT_MINUTES} minutes "
                f"({row.reason})",
                action=row.advice.rpartition(TO_DO)[2],
            )
            for row in self.latest_first()
            if row.seconds_ago < RECENT_MINUTES * 60
        ]
