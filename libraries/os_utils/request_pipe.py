"""Carries requests and responses between two of Comity's processes, as one line of JSON each.

The other process may be confined, or may run a project's code. Each message is therefore decoded into a type that its
receiver chooses. `multiprocessing.connection` would unpickle it, which lets the sender run code in the receiver.
"""

from __future__ import annotations

import math
import os
import selectors
import time
from collections import deque
from collections.abc import Callable, Generator
from contextlib import closing
from typing import IO, Any, Final

import msgspec

POLL_INTERVAL_S: Final = 0.02
"""The interval between checks for whether a request has been canceled."""
OUTPUT_LINES_MAX: Final = 4
"""The number of a process's last lines of output that explain why it exited."""
PIPE_ERRORS: Final = (OSError, EOFError, RecursionError, msgspec.DecodeError)
"""The errors of a request that got no valid response. The pipe can't be used again after any of them."""
_CHUNK_BYTES: Final = 1_048_576


class RequestPipe:
    """The requesting end of a pair of file descriptors, which the caller opens and closes.

    Args:
        bytes_max: The size at which an incomplete response is rejected.
        prefix: The start of each response, if the process also writes other lines. `output` has the last of those.
    """

    def __init__(
        self, outgoing: int, incoming: int, *, bytes_max: float = math.inf, prefix: bytes = b""
    ) -> None:
        self._outgoing = outgoing
        self._incoming = incoming
        self._bytes_max = bytes_max
        self._prefix = prefix
        self.output = deque[str](maxlen=OUTPUT_LINES_MAX)

    def request[Response](
        self,
        message: object,
        response_type: type[Response],
        timeout_s: float = math.inf,
        is_canceled: Callable[[], bool] = lambda: False,
    ) -> Response:
        """Send a message, and wait for its response.

        Raises:
            `TimeoutError`: if sending and waiting take longer than `timeout_s`.
            `InterruptedError`: if `is_canceled` returns true.
            `EOFError`: if the other process closes the pipe, or exceeds `bytes_max`.
            `msgspec.DecodeError`: if the response is invalid.
        """
        received = bytearray()
        with closing(self._exchange(msgspec.json.encode(message) + b"\n", timeout_s, is_canceled)) as chunks:
            for chunk in chunks:
                if len(received) >= self._bytes_max:
                    raise EOFError("the result is too large")
                received += chunk
                if b"\n" not in chunk:
                    continue
                if response := self._take_response(received):
                    return msgspec.json.decode(response, type=response_type)
        self._save_output(received)
        raise EOFError("the process exited without a result")

    def _exchange(self, line: bytes, timeout_s: float, is_canceled: Callable[[], bool]) -> Generator[bytes]:
        """Write a line without blocking, and meanwhile yield whatever arrives, until the other end is closed."""
        unsent = memoryview(line)
        deadline = time.monotonic() + timeout_s
        os.set_blocking(self._outgoing, False)
        with selectors.DefaultSelector() as selector:
            selector.register(self._incoming, selectors.EVENT_READ)
            selector.register(self._outgoing, selectors.EVENT_WRITE)
            while True:
                ready = {key.fd for key, _ in selector.select(POLL_INTERVAL_S)}
                if is_canceled():
                    raise InterruptedError("the job was canceled")
                if time.monotonic() >= deadline:
                    raise TimeoutError("the job timed out")
                if self._outgoing in ready:
                    unsent = self._write(unsent)
                    if not unsent:
                        selector.unregister(self._outgoing)
                if self._incoming in ready:
                    chunk = os.read(self._incoming, _CHUNK_BYTES)
                    if not chunk:
                        return
                    yield chunk

    def _write(self, data: memoryview) -> memoryview:
        """Write as much as the pipe accepts, and return the rest."""
        try:
            return data[os.write(self._outgoing, data) :]
        except BlockingIOError:
            return data
        except BrokenPipeError:
            # The process has exited, and its output may explain why.
            return data[:0]

    def _take_response(self, received: bytearray) -> bytearray | None:
        """Return the response if it is complete, and remove the lines of other output that precede it."""
        if not self._prefix:
            # Anything after the first line makes the response invalid.
            return received
        while (end := received.find(b"\n")) >= 0:
            line = received[: end + 1]
            del received[: end + 1]
            if line.startswith(self._prefix):
                return line.removeprefix(self._prefix)
            self._save_output(line)
        return None

    def _save_output(self, line: bytearray) -> None:
        # An unfinished response isn't output.
        if line.strip() and not line.startswith(self._prefix):
            self.output.append(line.decode(errors="replace").strip())


class ResponsePipe:
    """The responding end of a `RequestPipe`, which must have the same `prefix`."""

    def __init__(
        self,
        incoming: IO[bytes],
        outgoing: IO[bytes],
        *,
        prefix: bytes = b"",
        enc_hook: Callable[[Any], Any] | None = None,
    ) -> None:
        self.incoming = incoming
        self.outgoing = outgoing
        # Other output may have left a line unfinished.
        self._start = b"\n" + prefix if prefix else b""
        self._encoder = msgspec.json.Encoder(enc_hook=enc_hook)

    def answer(self, request_type: Any, handle: Callable[[Any], object]) -> bool:
        """Wait for one request, and send what `handle` returns for it. Return `False` if the pipe was closed."""
        line = self.incoming.readline()
        if not line:
            return False
        self.send(handle(msgspec.json.decode(line, type=request_type)))
        return True

    def serve(self, request_type: Any, handle: Callable[[Any], object]) -> None:
        """Answer requests until the pipe is closed."""
        while self.answer(request_type, handle):
            pass

    def send(self, response: object) -> None:
        self.outgoing.write(self._start + self._encoder.encode(response) + b"\n")
        self.outgoing.flush()


def take_standard_streams() -> ResponsePipe:
    """Move the pipes from the parent process off the standard streams, so that no other code uses them."""
    pipe = ResponsePipe(os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb"))
    os.dup2(2, 1)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    return pipe
