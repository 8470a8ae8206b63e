#!/usr/bin/env bash
# A gRPC call that stays active after its client has closed the TLS session.
#
# One would guess that a server cancels a client's calls when the client sends close_notify, after which it
# can send nothing more. grpcio cancels them only when the TCP connection ends. A client that waits for the
# server's close_notify before it closes its socket, as asyncio's does, so leaves its calls running.
#
# Seen: grpcio 1.86.1 reports the call as active two seconds after close_notify, and cancels it at the FIN.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv && venv/bin/pip install --quiet --disable-pip-version-check grpcio==1.86.1 h2==4.3.0
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost \
  -keyout key.pem -out cert.pem 2> /dev/null

cat > show.py <<'PY'
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event

import grpc
from h2.connection import H2Connection

began, ended = Event(), Event()


def wait(request, context):
    context.add_callback(ended.set)
    began.set()
    ended.wait(20)
    return b""


server = grpc.server(ThreadPoolExecutor())
methods = {"Wait": grpc.unary_unary_rpc_method_handler(wait)}
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("demo.Slow", methods)])
pair = Path("key.pem").read_bytes(), Path("cert.pem").read_bytes()
port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
server.start()

context = ssl.create_default_context(cafile="cert.pem")
context.set_alpn_protocols(["h2"])
incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
tls = context.wrap_bio(incoming, outgoing, server_hostname="localhost")
plain = socket.create_connection(("127.0.0.1", port))
while True:
    try:
        tls.do_handshake()
        break
    except ssl.SSLWantReadError:
        plain.sendall(outgoing.read())
        incoming.write(plain.recv(65536))

http = H2Connection()
http.initiate_connection()
headers = {":method": "POST", ":scheme": "https", ":path": "/demo.Slow/Wait", ":authority": "localhost"}
http.send_headers(1, [*headers.items(), ("te", "trailers"), ("content-type", "application/grpc")])
http.send_data(1, bytes(5), end_stream=True)
tls.write(http.data_to_send())
plain.sendall(outgoing.read())
assert began.wait(10)

with suppress(ssl.SSLWantReadError):
    tls.unwrap()
assert outgoing.pending
plain.sendall(outgoing.read())
print("close_notify:", "cancelled" if ended.wait(2) else "active", end="; ")
plain.shutdown(socket.SHUT_WR)
print("FIN:", "cancelled" if ended.wait(10) else "active")
server.stop(0)
PY

seen=$(venv/bin/python show.py)
echo "$seen"
test "$seen" = "close_notify: active; FIN: cancelled"
