import asyncio

import pytest

from cacheservice.server.requests.loading_clients import LINGER_SECONDS, LoadingClients


@pytest.mark.usefixtures("virtual_time")
async def test_the_number_falls_late_but_also_while_clients_reconnect() -> None:
    clients = LoadingClients()
    for change in [clients.joined] * 6 + [clients.left] * 4:
        change()
    announced = []
    for _ in range(4):
        await asyncio.sleep(0.6 * LINGER_SECONDS)
        clients.left()
        clients.joined()
        announced.append(clients.announced)
    assert announced == [6, 6, 6, 2]
