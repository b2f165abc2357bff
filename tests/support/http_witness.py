"""An independent transparency log witness on loopback, for testing external witnesses.

It is written from C2SP tlog-witness and RFC 9162, and uses no code from `attestation.logs`.
"""

from __future__ import annotations

import contextlib
import hashlib
import queue
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from proxies import serve_in_thread

WitnessResponse = tuple[int, bytes]
PREFIX = "/s3cret"
ENDLESS_RESPONSE: WitnessResponse = (0, b"")
"""A sentinel for a response whose body never ends."""


def _hash_children(left: bytes, right: bytes) -> bytes:
    return hashlib.sha256(b"\1" + left + right).digest()


def _is_consistent(old: int, new: int, old_root: bytes, new_root: bytes, proof: list[bytes]) -> bool:
    """Verify a Merkle consistency proof as specified in RFC 9162, section 2.1.4.2."""
    if old in (0, new):
        return not proof and (not old or old_root == new_root)
    if not proof:
        return False
    path = ([] if old & (old - 1) else [old_root]) + proof
    first = old - 1
    second = new - 1
    while first & 1:
        first = first >> 1
        second = second >> 1
    old_hash = new_hash = path[0]
    for sibling in path[1:]:
        if not second:
            return False
        if first & 1 or first == second:
            old_hash = _hash_children(sibling, old_hash)
            new_hash = _hash_children(sibling, new_hash)
            while first and not first & 1:
                first = first >> 1
                second = second >> 1
        else:
            new_hash = _hash_children(new_hash, sibling)
        first = first >> 1
        second = second >> 1
    return (old_hash, new_hash, second) == (old_root, new_root, 0)


@dataclass
class HttpWitness:
    """The state of a test witness, including every request that it has received.

    Attributes:
        keys: The verifier key of each registered log, by origin.
        notes: The latest checkpoint note that the witness has cosigned, by origin.
        forge_response: If set, produces the response to `add-checkpoint` instead of the correct response.
        monitor_response: If set, replaces the correct response to a monitor's request for a checkpoint.
        endless_response_events: Receives `begun` and `ended` for each endless response.
    """

    name: str = "witness.example/w1"
    url: str = ""
    signer: Ed25519PrivateKey = field(default_factory=Ed25519PrivateKey.generate)
    keys: dict[str, str] = field(default_factory=dict)
    notes: dict[str, str] = field(default_factory=dict)
    requests: list[tuple[str, bytes]] = field(default_factory=list)
    forge_response: Callable[[str], WitnessResponse] | None = None
    monitor_response: WitnessResponse | None = None
    endless_response_events: queue.Queue[str] = field(default_factory=queue.Queue)

    def format_verifier_key(self, kind: int = 4) -> str:
        data = bytes([kind]) + self.signer.public_key().public_bytes_raw()
        digest = hashlib.sha256(f"{self.name}\n".encode() + data).hexdigest()
        return f"{self.name}+{digest[:8]}+{b64encode(data).decode()}"

    def register(self, key: str) -> None:
        self.keys[key.partition("+")[0]] = key

    def get_log_size(self, origin: str) -> int:
        return int(self.notes[origin].split("\n")[1]) if origin in self.notes else 0

    def create_cosignature(self, text: str, ahead_s: int = 0) -> bytes:
        now = int(time.time()) + ahead_s
        signature = self.signer.sign(f"cosignature/v1\ntime {now}\n{text}".encode())
        data = bytes.fromhex(self.format_verifier_key().split("+")[1]) + now.to_bytes(8) + signature
        return f"— {self.name} {b64encode(data).decode()}\n".encode()

    def add_checkpoint(self, body: bytes) -> WitnessResponse:
        head, text, lines = body.decode().split("\n\n")
        if self.forge_response is not None:
            return self.forge_response(f"{text}\n")
        (first, *proof), (origin, size, root) = head.split("\n"), text.split("\n")
        old = int(first.removeprefix("old "))
        if origin not in self.keys:
            return 404, b""
        if not self._is_signed(origin, f"{text}\n", lines):
            return 403, b""
        if old > int(size):
            return 400, b""
        if old != self.get_log_size(origin):
            return 409, b"%d\n" % self.get_log_size(origin)
        old_root = b64decode(self.notes[origin].split("\n")[2]) if old else b""
        if not _is_consistent(
            old, int(size), old_root, b64decode(root), [b64decode(encoded_hash) for encoded_hash in proof]
        ):
            return 422, b""
        line = self.create_cosignature(f"{text}\n")
        self.notes[origin] = f"{text}\n\n{lines}{line.decode()}"
        return 200, line

    def _is_signed(self, origin: str, text: str, lines: str) -> bool:
        name, key_id, key = self.keys[origin].split("+", 2)
        for _, signer, encoded in (line.split(" ") for line in lines.splitlines()):
            data = b64decode(encoded)
            if (signer, data[:4].hex()) == (name, key_id):
                with contextlib.suppress(InvalidSignature):
                    Ed25519PublicKey.from_public_bytes(b64decode(key)[1:]).verify(data[4:], text.encode())
                    return True
        return False

    def get_checkpoint(self, path: str) -> WitnessResponse:
        for origin, note in self.notes.items():
            if path.endswith(f"/{hashlib.sha256(origin.encode()).hexdigest()}/checkpoint"):
                return self.monitor_response or (200, note.encode())
        return self.monitor_response or (404, b"")


@contextmanager
def run_http_witness(prepare: Callable[[ThreadingHTTPServer], object] = id) -> Generator[HttpWitness]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            witness.requests.append((self.path, body))
            with lock:
                response = (
                    witness.add_checkpoint(body) if self.path == f"{PREFIX}/add-checkpoint" else (404, b"")
                )
            self.write_response(*response)

        def do_GET(self) -> None:
            witness.requests.append((self.path, b""))
            self.write_response(*witness.get_checkpoint(self.path))

        def write_response(self, status: int, body: bytes) -> None:
            self.send_response(status or 200)
            self.send_header("location", f"{witness.url}/elsewhere")
            self.end_headers()
            with contextlib.suppress(OSError):
                self.wfile.write(body)
                if not status:
                    witness.endless_response_events.put("begun")
                while not status and not stopped.wait(0.01):
                    self.wfile.write(b"x")
            if not status:
                witness.endless_response_events.put("ended")

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002
            """Suppress request logging."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    lock = threading.Lock()
    stopped = threading.Event()
    prepare(server)
    witness = HttpWitness(url=f"http://127.0.0.1:{server.server_port}{PREFIX}")
    with serve_in_thread(server):
        try:
            yield witness
        finally:
            stopped.set()
