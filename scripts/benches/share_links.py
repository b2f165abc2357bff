"""The links for the benchmark `share`: a proxy that adds a round trip, and the ends of the two floors.

    python -m benches.share_links tls|libp2p FILE PORT [receive]

An end prints a line when it is ready, and then the CPU seconds and the seconds of the transfer.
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

import trio
from libp2p.abc import INetStream
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.custom_types import TProtocol

from comity.gossip.libp2p_host import CHUNK_BYTES as PIECE_BYTES
from comity.gossip.libp2p_host import MembersSwarm, MuxedByteStream, PeerId, build_host, run_host
from comity.gossip.libp2p_relay import open_stream

PART_BYTES = 1_048_576
BARE = TProtocol("/bare/1.0.0")
SENDER, RECEIVER = b"s" * 32, b"r" * 32


def delayed(port: int, round_trip_s: float) -> int:
    """Serve a port of the loopback whose connections reach `port` with a longer round trip. Returns that port."""
    server = socket.create_server(("127.0.0.1", 0))

    def take(source: socket.socket, queue: SimpleQueue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            while data := source.recv(PART_BYTES):
                queue.put((time.monotonic() + round_trip_s / 2, data))
        queue.put((0.0, b""))

    def give(sink: socket.socket, queue: SimpleQueue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for due, data in iter(queue.get, (0.0, b"")):
                time.sleep(max(0.0, due - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def accept() -> None:
        while True:
            with suppress(OSError):
                ends = server.accept()[0], socket.create_connection(("127.0.0.1", port))
                for source, sink in (ends, ends[::-1]):
                    queue = SimpleQueue[tuple[float, bytes]]()
                    threading.Thread(target=take, args=(source, queue), daemon=True).start()
                    threading.Thread(target=give, args=(sink, queue), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return int(server.getsockname()[1])


def ready() -> tuple[float, float]:
    print(flush=True)
    return time.process_time(), time.perf_counter()


def report(began: tuple[float, float]) -> None:
    print(json.dumps([time.process_time() - began[0], time.perf_counter() - began[1]]), flush=True)


def over_tls(file: Path, port: int, *, receives: bool) -> None:
    """The sender's key and certificate are in `tls.pem` of the working directory."""
    if receives:
        context = ssl.create_default_context(cafile="tls.pem")
        with context.wrap_socket(
            socket.create_connection(("127.0.0.1", port)), server_hostname="bare"
        ) as link:
            began, part, count = ready(), bytearray(PART_BYTES), file.stat().st_size
            while count:
                count -= link.recv_into(part) or sys.exit("the sender has ended early")
    else:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain("tls.pem")
        with socket.create_server(("127.0.0.1", port)) as server, file.open("rb") as source:
            began = ready()
            with context.wrap_socket(server.accept()[0], server_side=True) as link:
                while data := source.read(PART_BYTES):
                    link.sendall(data)
    report(began)


async def over_libp2p(file: Path, port: int, receives: bool) -> None:  # noqa: FBT001  # trio passes no keywords
    """One stream between two hosts as a node builds them, with Noise."""
    own, other = (RECEIVER, SENDER) if receives else (SENDER, RECEIVER)
    host, peer = build_host(own, "noise"), PeerId.from_pubkey(create_new_key_pair(other).public_key)
    swarm, address, done = host.get_network(), f"/ip4/127.0.0.1/tcp/{port}", trio.Event()
    assert isinstance(swarm, MembersSwarm)
    swarm.members = frozenset([peer])

    async def send(stream: INetStream) -> None:
        pipe = MuxedByteStream(stream)
        with file.open("rb") as source:
            while data := source.read(PIECE_BYTES):
                await stream.write(data)
        await pipe.read()
        done.set()

    host.set_stream_handler(BARE, send)
    async with run_host(host, swarm, [] if receives else [address]):
        if receives:
            await swarm.dial(address, peer)
            began, count = ready(), (await trio.Path(file).stat()).st_size
            pipe = MuxedByteStream(await open_stream(swarm.connections[peer][0], [BARE]))
            await pipe.widen_receive_window()
            while count:
                count -= len(await pipe.read()) or sys.exit("the sender has ended early")
            await pipe.write(b"end")
        else:
            began = ready()
            await done.wait()
        report(began)


if __name__ == "__main__":
    if sys.argv[1] == "tls":
        over_tls(Path(sys.argv[2]), int(sys.argv[3]), receives="receive" in sys.argv)
    else:
        trio.run(over_libp2p, Path(sys.argv[2]), int(sys.argv[3]), "receive" in sys.argv)
