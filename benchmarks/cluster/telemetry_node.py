"""The command `cacheservice`, with nodes whose measuring of batches is switched by signals."""

from __future__ import annotations

import asyncio
import signal
from typing import Any
from unittest.mock import patch

ON, OFF = signal.SIGUSR1, signal.SIGUSR2


def main() -> None:
    from cacheservice.__main__ import main as command
    from cacheservice.server.telemetry.telemetry import NodeTelemetry

    timed = NodeTelemetry.timed

    def switched(telemetry: NodeTelemetry, plain: Any) -> Any:
        begin = measured = timed(telemetry, plain)

        def use(chosen: Any) -> None:
            nonlocal begin
            begin = chosen

        loop = asyncio.get_running_loop()
        loop.add_signal_handler(ON, use, measured)
        loop.add_signal_handler(OFF, use, plain)
        return lambda request, caller: begin(request, caller)

    with patch.object(NodeTelemetry, "timed", switched):
        command()


if __name__ == "__main__":
    main()
