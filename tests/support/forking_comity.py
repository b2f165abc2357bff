"""A fork server that imports Comity once and forks a process for each `comity` command that a test starts.

    python forking_comity.py SOCKET [tests]

Starting a command this way takes 20 ms of CPU time instead of 2 to 5 s. The command behaves like
`python -m comity.node.cli`: it has its own process ID, standard streams, environment, and working directory, and it can
be killed. Its exit status is reported through a dedicated pipe. If the command starts another `comity` process, as
`comity dev` does, that process is forked in the same way. If the arguments start with `-m MODULE`, the process runs
that module instead. If `TEST_BACKDATES_NODE_START` is set, a node doesn't wait five seconds before its first vote.
`TEST_CLOCK_AHEAD_S` sets the process's wall clock ahead by that many seconds.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import importlib
import io
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

_STREAMS: Final = 3
_COMITY: Final = [sys.executable, "-P", "-m", "comity.node.cli"]
_PRELOADED_MODULES: Final = (
    "comity.steps.exec.governed_process",
    "comity.steps.tables.arrow",
    "comity.gossip.libp2p_gossip",
    "comity.node.api.app",
    "comity.node.cli",
    "comity.node.cli.membership.joining_by_code",
    "comity.node.cli.membership.inviter",
    "comity.node.run",
    "comity.node.signing.context",
    "comity.node.store.queries",
    "pydantic.fields",
    "pydantic.types",
)


def _serve_fork_requests(control_socket: socket.socket) -> list[str]:
    """Fork a child for each request on the socket. Return only in a child, with the command's arguments."""
    children: dict[int, int] = {}
    wakeup_read_fd, wakeup_write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wakeup_write_fd, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    # Ignore Ctrl-C. When the tests are interrupted, they stop this server by closing its socket.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    watched_fds = (control_socket.fileno(), wakeup_read_fd)
    while True:
        select.select(watched_fds, [], [])
        with contextlib.suppress(BlockingIOError):
            os.read(wakeup_read_fd, 4096)
        _report_exited_children(children)
        if not select.select([control_socket], [], [], 0)[0]:
            continue
        size, handles, _, _ = socket.recv_fds(control_socket, 4, _STREAMS + 1)
        if not size:
            sys.exit()
        payload = b""
        request_size = int.from_bytes(size, "big")
        while request_size > len(payload):
            payload += control_socket.recv(request_size - len(payload))
        *streams, status_fd = handles
        child = os.fork()
        if not child:
            signal.set_wakeup_fd(-1)
            _reset_signal_handlers()
            for handle in (
                control_socket.detach(),
                wakeup_read_fd,
                wakeup_write_fd,
                status_fd,
                *children.values(),
            ):
                os.close(handle)
            request = json.loads(payload)
            _configure_child_process(request, streams)
            return list(request["words"])
        os.write(status_fd, b"%d\n" % child)
        children[child] = status_fd
        for handle in streams:
            os.close(handle)


def _report_exited_children(children: dict[int, int]) -> None:
    with contextlib.suppress(ChildProcessError):
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            status_fd = children.pop(exited[0])
            with contextlib.suppress(BrokenPipeError):
                os.write(status_fd, b"%d\n" % os.waitstatus_to_exitcode(exited[1]))
            os.close(status_fd)


def _configure_child_process(request: Any, streams: Sequence[int]) -> None:
    """Apply a request's streams, session, working directory, umask, network, user, and environment to this process."""
    for number, handle in enumerate(streams):
        os.dup2(handle, number)
        os.close(handle)
    if request["alone"]:
        os.setsid()
    os.chdir(request["folder"])
    if request["umask"] is not None:
        os.umask(request["umask"])
    if request.get("network") is not None:
        with open(request["network"], "rb") as namespace:  # noqa: PTH123
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    if request["user"] is not None:
        os.setgroups([])
        os.setgid(request["user"])
        os.setuid(request["user"])
    _replace_environment(request["environment"])


def _replace_environment(environment: Mapping[str, str]) -> None:
    os.environ.clear()
    os.environ.update(environment)
    # `tempfile` caches the previous value of TMPDIR.
    tempfile.tempdir = None


def _reset_signal_handlers() -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # The process that runs the tests may ignore these signals, as test workers do.
    for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)


class _ForkingPopen(subprocess.Popen[Any]):
    """A `Popen` that runs `comity` commands directly in the forked child, and executes other programs as usual."""

    def __init__(self, args: Any, **options: Any) -> None:
        if isinstance(args, list) and args[: len(_COMITY)] == _COMITY:
            sys.stdout.flush()
            child_env = dict(options.get("env") or os.environ)
            options["preexec_fn"] = functools.partial(_run_command_and_exit, args[len(_COMITY) :], child_env)
        super().__init__(args, **options)


def _run_command_and_exit(arguments: Sequence[str], environment: Mapping[str, str]) -> None:
    """Run a `comity` command in a forked child, and exit. As in a new program, only the standard streams are open."""
    status = 1
    try:
        os.closerange(_STREAMS, os.sysconf("SC_OPEN_MAX"))
        _reset_signal_handlers()
        # A new Python process ignores these signals, but `subprocess` has just restored their defaults. A write to a
        # closed connection would then kill the process.
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_IGN)
        _replace_environment(environment)
        status = _run_command(arguments)
    finally:
        os._exit(status)


def _precompute_engine_ids() -> None:
    """Compute the evaluation engine IDs that every node needs, in a thread that finishes before any fork."""
    from comity.attestation.bundles.engine_ids import ENGINES
    from comity.attestation.policy.nesting_guard import STACK_BYTES, mark_thread_as_deep_stack

    def compute() -> None:
        mark_thread_as_deep_stack()
        list(ENGINES)

    threading.stack_size(STACK_BYTES)
    thread = threading.Thread(target=compute)
    thread.start()
    thread.join()
    threading.stack_size(0)


def _prepare_for_tests() -> None:
    """Enable the shortcuts that skip repeated work, because tests run hundreds of steps.

    The demo also uses this fork server, but it measures each step in full.
    """
    importlib.import_module("comity.steps.agent_queries.runner")
    sys.path.append(os.path.dirname(__file__))  # noqa: PTH120  # sys.path contains strings
    shortcuts = importlib.import_module("shortcuts")
    sys.path.pop()
    shortcuts.install_shortcuts()
    shortcuts.measurement.measure_distributions(sys.path)


def _backdate_node_start() -> None:
    """Let a node vote as soon as it has started, as `in_process_nodes.BackdatedStartClock` does."""
    from comity.node.clock import SystemClock

    started = SystemClock.started.fget
    SystemClock.started = property(lambda clock: started(clock) - 60)


def _set_clock_ahead(seconds: int) -> None:
    """Shift this process's wall clock, as `shifted_clock.ShiftedClock` does in the test process."""
    read_nanoseconds = time.time_ns
    read_seconds = time.time
    time.time_ns = lambda: read_nanoseconds() + seconds * 10**9
    time.time = lambda: read_seconds() + seconds


@functools.cache
def _get_root_command() -> Any:
    """Return the CLI's command tree, which is cached because building it takes longer than most commands."""
    from typer.main import get_command

    from comity.node.cli.app import app

    return get_command(app)


def _run_command(arguments: Sequence[str]) -> int:
    """Run a `comity` command, and return its exit status."""
    sys.argv = ["comity", *arguments]
    try:
        _get_root_command()()
    except SystemExit as exc:
        return exc.code if isinstance(exc.code, int) else 0
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
    return 0


def _run_module(arguments: Sequence[str]) -> int:
    """Run a module with arguments, as `python -m` does."""
    sys.argv = list(arguments)
    sys.modules.pop(arguments[0], None)
    runpy.run_module(arguments[0], run_name="__main__", alter_sys=True)
    return 0


if __name__ == "__main__":
    number, for_tests = int(sys.argv[1]), "tests" in sys.argv[2:]
    gc.disable()
    for needed in _PRELOADED_MODULES:
        importlib.import_module(needed)
    with contextlib.redirect_stdout(io.StringIO()):
        # Trigger the imports that the first command would otherwise perform.
        _run_command(["--version"])
    # Typer validates options with pydantic, whose first use scans all packages for plugins.
    importlib.import_module("pydantic").TypeAdapter(int)
    _precompute_engine_ids()
    if for_tests:
        _prepare_for_tests()
    gc.freeze()
    gc.enable()
    with socket.socket(fileno=number) as control_socket:
        arguments = _serve_fork_requests(control_socket)
    subprocess.Popen = _ForkingPopen
    if for_tests and os.environ.get("TEST_BACKDATES_NODE_START"):
        _backdate_node_start()
    if for_tests and "TEST_CLOCK_AHEAD_S" in os.environ:
        _set_clock_ahead(int(os.environ["TEST_CLOCK_AHEAD_S"]))
    # Skip interpreter shutdown, which would touch every object and so copy the memory shared with the parent.
    os._exit(_run_module(arguments[1:]) if arguments[:1] == ["-m"] else _run_command(arguments))
