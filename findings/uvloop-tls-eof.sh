#!/usr/bin/env bash
# Under TLS, uvloop does not call eof_received when the peer's process ends; asyncio does.
#
# A process that exits closes its sockets with a FIN, but sends no TLS close_notify. The loop of Python 3.11 then calls
# the protocol's eof_received and connection_lost(None). uvloop 0.24.0 calls only connection_lost(None), which is also
# all that a protocol sees after its own close() or abort(). Without TLS, both loops call both methods.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --no-compile --disable-pip-version-check uvloop==0.24.0 trustme==1.2.1

"$dir/bin/python" - <<'PY'
import asyncio
import socket
import ssl

import trustme
import uvloop

authority = trustme.CA()
server_tls, client_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context()
authority.issue_cert("127.0.0.1").configure_cert(server_tls)
authority.configure_trust(client_tls)


async def callbacks(has_tls):
    seen, ended = [], asyncio.Event()

    class Client(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(b"x")

        def eof_received(self):
            seen.append("eof_received")

        def connection_lost(self, error):
            seen.append(f"connection_lost({error})")
            ended.set()

    def serve():
        peer, _ = listener.accept()
        with server_tls.wrap_socket(peer, server_side=True) if has_tls else peer as peer:
            peer.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        connect = asyncio.get_running_loop().create_connection
        connecting = connect(Client, *listener.getsockname(), ssl=client_tls if has_tls else None)
        await asyncio.gather(asyncio.to_thread(serve), connecting, ended.wait())
    return seen


for library in (asyncio, uvloop):
    for has_tls in (False, True):
        seen = library.run(callbacks(has_tls))
        print(library.__name__, "TLS" if has_tls else "plaintext", seen)
        assert seen == ["eof_received"] * (library is asyncio or not has_tls) + ["connection_lost(None)"]
PY
