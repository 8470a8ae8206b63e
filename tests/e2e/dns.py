"""A DNS server for names whose addresses change."""

import ipaddress
import socket
import threading
from collections.abc import Callable, Iterable
from socketserver import BaseRequestHandler, ThreadingUDPServer
from types import TracebackType
from typing import Any

from dnslib import AAAA, PTR, QTYPE, RCODE, RR, A, DNSRecord

_PORT = 53


class Dns:
    """Answers queries on UDP port 53 of an address, for as long as it is open."""

    def __init__(self, ip: str) -> None:
        self.names: dict[str, Callable[[], Iterable[str]]] = {}
        """Fully qualified names without the last dot, and what finds the addresses that each has now."""
        self.pointers: dict[str, str] = {}
        """By `reverse_pointer` of an address, its name."""
        self.fails = False
        """Whether to answer every query with a failure."""
        self.failures = 0
        """Number of queries answered so."""
        dns = self

        class Handler(BaseRequestHandler):
            def handle(self) -> None:
                query, connection = self.request
                connection.sendto(dns.answer(query), self.client_address)

        class UdpServer(ThreadingUDPServer):
            address_family = socket.AF_INET6 if ":" in ip else socket.AF_INET
            daemon_threads = True

        self._server = UdpServer((ip, _PORT), Handler)
        self._thread = threading.Thread(target=self._server.serve_forever)
        self._thread.start()

    def __enter__(self) -> Dns:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def answer(self, query: bytes) -> bytes:
        asked: Any = DNSRecord.parse(query)
        reply: Any = asked.reply()
        name = str(asked.q.qname).rstrip(".")
        find = self.names.get(name)
        if self.fails:
            self.failures += 1
            reply.header.rcode = RCODE.SERVFAIL
        elif name in self.pointers:
            reply.add_answer(RR(asked.q.qname, QTYPE.PTR, rdata=PTR(self.pointers[name]), ttl=1))
        elif find is None:
            reply.header.rcode = RCODE.NXDOMAIN
        else:
            for ip in find():
                kind, data = (QTYPE.AAAA, AAAA) if ipaddress.ip_address(ip).version == 6 else (QTYPE.A, A)
                if asked.q.qtype == kind:
                    reply.add_answer(RR(asked.q.qname, kind, rdata=data(ip), ttl=1))
        return bytes(reply.pack())
