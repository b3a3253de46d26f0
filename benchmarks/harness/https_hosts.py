"""Host names and certificates for HTTPS receivers on loopback. The nodes resolve the names through the system's resolver and real DNS."""

from __future__ import annotations

import asyncio
import ctypes
import os
import socket
import ssl
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.common import BenchmarkFailed
from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.isolation import interfaces_up, isolate_network

DOMAIN: Final = "hooks.test"
_CLONE_NEWNS, _MS_BIND, _MS_REC, _MS_PRIVATE = 0x20000, 0x1000, 0x4000, 0x40000
_TYPE_A: Final = b"\0\1\0\1"
# A pointer to the question's name, the type and class, a TTL of a minute, and the address.
_LOOPBACK_RECORD: Final = b"\xc0\x0c" + _TYPE_A + b"\0\0\0\x3c\0\4" + socket.inet_aton("127.0.0.1")


class HttpsHosts:
    """Makes every name in `DOMAIN` lead to loopback, for this process and its children. Create it before any of those or a thread."""

    def __init__(self, folder: Path) -> None:
        _use_own_name_server(folder)
        self._authority = Authority(folder)
        self.certificate = self._authority.issue("hosts", f"DNS:*.{DOMAIN}")
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(self.certificate.both_file)
        self.tls.set_alpn_protocols(["http/1.1"])

    def trust(self, cluster: ClusterProcesses) -> None:
        """Make the nodes trust the hosts' certificate. They use OpenSSL's default curve, because another can double a handshake's cost."""
        for node in cluster.nodes.values():
            node.environment |= {"SSL_CERT_FILE": self._authority.ca_file, "OPENSSL_CONF": os.devnull}

    @staticmethod
    async def serve_names() -> asyncio.BaseTransport:
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(_NameServer, ("127.0.0.1", 53))
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)  # a lost query costs 5 s
        return transport


def _use_own_name_server(folder: Path) -> None:
    """Give this process a private mount namespace, in which the resolver asks loopback. The machine's own files stay as they are."""
    isolate_network(fresh=True)
    if interfaces_up() != ["lo"]:
        raise BenchmarkFailed("HTTPS receivers need a network namespace for their name server")
    file, libc = folder / "resolv.conf", ctypes.CDLL(None, use_errno=True)
    file.write_text("nameserver 127.0.0.1\n")
    if (
        libc.unshare(_CLONE_NEWNS)
        or libc.mount(None, b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None)
        or libc.mount(bytes(file), b"/etc/resolv.conf", None, ctypes.c_ulong(_MS_BIND), None)
    ):
        raise BenchmarkFailed(f"HTTPS receivers need a mount namespace for their names: {os.strerror(ctypes.get_errno())}")


class _NameServer(asyncio.DatagramProtocol):
    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        question = data[12 : data.index(0, 12) + 5]
        count = int(question.endswith(_TYPE_A))
        self._transport.sendto(data[:2] + b"\x81\x80\0\1" + count.to_bytes(2) + bytes(4) + question + _LOOPBACK_RECORD * count, addr)
