"""Network helpers for the `share` benchmark: a proxy that adds latency, and the two baseline transfers.

    python -m benches.share_links tls|libp2p FILE PORT [receive]

The sender and the receiver each print a line when they are ready, and then the transfer's CPU seconds and duration.
"""

from __future__ import annotations

import json
import socket
import ssl
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue

import comity.gossip.libp2p_imports  # pyright: ignore[reportUnusedImport]

import trio
from libp2p.abc import INetStream
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.custom_types import TProtocol

from comity.gossip.libp2p_host import CHUNK_BYTES as PIECE_BYTES
from comity.gossip.libp2p_host import MembersSwarm, MuxedByteStream, PeerId, build_host, run_host
from comity.gossip.libp2p_relay import open_stream

CHUNK_BYTES = 1_048_576
BASELINE_PROTOCOL = TProtocol("/bare/1.0.0")
SENDER = b"s" * 32
RECEIVER = b"r" * 32


def start_delay_proxy(port: int, round_trip_s: float) -> int:
    """Start a loopback proxy that forwards to `port` and adds `round_trip_s` of latency. Return the proxy's port."""
    server = socket.create_server(("127.0.0.1", 0))

    def enqueue_chunks(source: socket.socket, queue: SimpleQueue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            while data := source.recv(CHUNK_BYTES):
                queue.put((time.monotonic() + round_trip_s / 2, data))
        queue.put((0.0, b""))

    def forward_chunks(sink: socket.socket, queue: SimpleQueue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for due, data in iter(queue.get, (0.0, b"")):
                time.sleep(max(0.0, due - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def accept_connections() -> None:
        while True:
            with suppress(OSError):
                sockets = server.accept()[0], socket.create_connection(("127.0.0.1", port))
                for source, sink in (sockets, sockets[::-1]):
                    queue = SimpleQueue[tuple[float, bytes]]()
                    threading.Thread(target=enqueue_chunks, args=(source, queue), daemon=True).start()
                    threading.Thread(target=forward_chunks, args=(sink, queue), daemon=True).start()

    threading.Thread(target=accept_connections, daemon=True).start()
    return int(server.getsockname()[1])


def signal_ready() -> tuple[float, float]:
    print(flush=True)
    return time.process_time(), time.perf_counter()


def print_timings(began: tuple[float, float]) -> None:
    print(json.dumps([time.process_time() - began[0], time.perf_counter() - began[1]]), flush=True)


def transfer_over_tls(file: Path, port: int, *, receives: bool) -> None:
    """Send or receive a file over TLS, with the sender's key and certificate in `./tls.pem`."""
    if receives:
        context = ssl.create_default_context(cafile="tls.pem")
        with context.wrap_socket(
            socket.create_connection(("127.0.0.1", port)), server_hostname="bare"
        ) as link:
            began, buffer, count = signal_ready(), bytearray(CHUNK_BYTES), file.stat().st_size
            while count:
                count -= link.recv_into(buffer) or sys.exit("the sender has ended early")
    else:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain("tls.pem")
        with socket.create_server(("127.0.0.1", port)) as server, file.open("rb") as source:
            began = signal_ready()
            with context.wrap_socket(server.accept()[0], server_side=True) as link:
                while data := source.read(CHUNK_BYTES):
                    link.sendall(data)
    print_timings(began)


async def transfer_over_libp2p(file: Path, port: int, receives: bool) -> None:  # noqa: FBT001  # trio passes no keywords
    """Send or receive a file over one Noise-encrypted libp2p stream, with hosts configured as a node's would be."""
    own, other = (RECEIVER, SENDER) if receives else (SENDER, RECEIVER)
    host = build_host(own, "noise")
    peer = PeerId.from_pubkey(create_new_key_pair(other).public_key)
    swarm = host.get_network()
    address = f"/ip4/127.0.0.1/tcp/{port}"
    done = trio.Event()
    assert isinstance(swarm, MembersSwarm)
    swarm.members = frozenset([peer])

    async def send_file(stream: INetStream) -> None:
        pipe = MuxedByteStream(stream)
        with file.open("rb") as source:
            while data := source.read(PIECE_BYTES):
                await stream.write(data)
        await pipe.read()
        done.set()

    host.set_stream_handler(BASELINE_PROTOCOL, send_file)
    async with run_host(host, swarm, [] if receives else [address]):
        if receives:
            await swarm.dial(address, peer)
            began = signal_ready()
            count = (await trio.Path(file).stat()).st_size
            pipe = MuxedByteStream(await open_stream(swarm.connections[peer][0], [BASELINE_PROTOCOL]))
            await pipe.widen_receive_window()
            while count:
                count -= len(await pipe.read()) or sys.exit("the sender has ended early")
            await pipe.write(b"end")
        else:
            began = signal_ready()
            await done.wait()
        print_timings(began)


if __name__ == "__main__":
    if sys.argv[1] == "tls":
        transfer_over_tls(Path(sys.argv[2]), int(sys.argv[3]), receives="receive" in sys.argv)
    else:
        trio.run(transfer_over_libp2p, Path(sys.argv[2]), int(sys.argv[3]), "receive" in sys.argv)
