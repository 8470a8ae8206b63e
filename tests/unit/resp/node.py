"""Runs Redis commands on a shard, without a network."""

from random import Random
from typing import Any

import hiredis

from cacheservice.clock import ManualClock
from cacheservice.node.changes import Change
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import TransactionResult
from cacheservice.node.shard.shard import Shard
from cacheservice.node.transactions.execution import execute
from cacheservice.resp.rows import ROWS_FOLLOW, CopiedRows
from cacheservice.resp.transaction import build
from cacheservice.store import Store, value_start

MAX_BYTES = 2**22


class Node:
    """Runs commands on a shard with a manual clock."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.shard = Shard("n1", Store(2**24), self.clock, Namespaces(), Random(1), MAX_BYTES)
        self.shard.makes_deltas = True
        self.changes: list[Change] = []

    def __call__(self, command: str) -> Any:
        """Returns the reply in RESP3. Only an error is a str."""
        result, self.changes = execute(
            self.shard, self.clock, build([command.encode().split()], 3, 0), MAX_BYTES
        )
        assert isinstance(result, TransactionResult)
        reader = hiredis.Reader()
        data = result.response[0]
        if data.startswith(ROWS_FOLLOW):
            rows = CopiedRows(data)
            data = rows.first_line + b"".join(map(rows.encoded, rows.runs))
        reader.feed(data)
        reply = reader.gets()
        return str(reply) if isinstance(reply, hiredis.ReplyError) else reply

    def value(self, key: str) -> bytes:
        packed = self.shard.store.peek(key, self.clock.now_ms())
        assert packed is not None
        return packed[value_start(packed) :]
