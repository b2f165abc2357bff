"""Starts and stops a node's background process, for `comity node start --detach`, `node stop`, and a first export."""

from __future__ import annotations

import json
import os
import pwd
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final

import typer

from comity.libraries.os_utils.process_lock import find_listening_pid, is_node_process_running
from comity.node.cli.terminal.errors import exit_with_error
from comity.node.cli.terminal.output import print_warnings
from comity.node.client.local_node import LocalNode, find_local_node_by_directory
from comity.node.client.node_errors import NodeUnreachableError
from comity.node.client.problems import RequestRefusedError
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError

POLL_INTERVAL_S: Final = 0.05
"""Seconds between checks on a node that is starting or stopping."""
STOP_TIMEOUT_S: Final = 60.0
"""The timeout for `comity node stop`. A node finishes its current commit before it exits."""


def start_in_background(
    home: NodeDirectory, log_file: Path | None, options: list[str], *, as_json: bool
) -> dict[str, Any]:
    """Start the node as a background process, and return its ready message."""
    from comity.node.node_dir.config import read_config

    # Validate the node directory first, so that no log file is created in an invalid directory.
    home.require_private()
    read_config(home.config)
    log = (log_file or home.logs / "node.log").absolute()
    return _start_detached(home, log, options, as_json=as_json)


def _start_detached(home: NodeDirectory, log: Path, options: list[str], *, as_json: bool) -> dict[str, Any]:
    """Run `comity node start` in a new session, and return its JSON ready message once the node is ready.

    If the node fails to start, this command exits with the same error and status. Ctrl-C also aborts the startup.
    """
    argv = [sys.executable, "-P", "-m", "comity.node.cli", "node", "start", "--json", *options]
    # Unlike a pipe, a file can still receive the node's output after this command has exited.
    with TemporaryFile() as output:
        try:
            home.logs.mkdir(mode=0o700, exist_ok=True)
            errors = log.open("ab")
        except OSError as exc:
            raise ConfigError(f"Cannot write to the log file {log}: {exc.strerror}") from exc
        with errors:
            process = subprocess.Popen(  # noqa: S603  runs Comity itself
                [*argv, f"--home={home.path}", f"--log-file={log}"],
                stdin=None if "--until-eof" in options else subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                start_new_session=True,
            )
        try:
            line = _wait_for_json_line(process, output.fileno())
        except BaseException:
            process.terminate()
            raise
    if line.get("ready"):
        print_warnings(get_logout_warnings(), strict=False)
        return line | {"pid": process.pid, "log": str(log)}
    status = process.wait()
    if "error" not in line:
        raise NodeUnreachableError(
            f"The node exited with status {status} before it was ready.",
            hint=(f"For details, see the log: {log}"),
        )
    error = line["error"]
    refusal = RequestRefusedError(error["code"], error["message"], hint=error["hint"])
    try:
        exit_with_error(refusal, as_json=as_json)
    except typer.Exit:
        raise typer.Exit(status) from None


def get_logout_warnings(root: Path = Path("/")) -> list[str]:
    """Return a warning if systemd-logind will kill this user's processes at logout, or else an empty list."""
    folders = [root / top / "systemd" for top in ("usr/lib", "usr/local/lib", "run", "etc")]
    drop_ins = {file.name: file for folder in folders for file in folder.glob("logind.conf.d/*.conf")}
    main_configs = [folder / "logind.conf" for folder in folders if (folder / "logind.conf").exists()]
    text = ""
    for file in (*main_configs[-1:], *map(drop_ins.__getitem__, sorted(drop_ins))):
        with suppress(OSError):
            text += f"{file.read_text(errors='replace')}\n"
    # A commented-out setting shows the default that this system's logind was built with.
    lines = [
        *re.findall(r"(?m)^#(KillUserProcesses)=(.*)", text),
        *re.findall(r"(?m)^ *(Kill\w+) *=(.*)", text),
    ]
    settings = {"KillExcludeUsers": "root", **{name: value.strip() for name, value in lines}}
    user = ""
    with suppress(KeyError):
        user = pwd.getpwuid(os.getuid()).pw_name
    is_killed_at_logout = settings.get("KillUserProcesses", "").lower() in (
        "yes",
        "y",
        "true",
        "t",
        "on",
        "1",
    )
    if only_users := settings.get("KillOnlyUsers", "").split():
        is_killed_at_logout = user in only_users
    if user in settings["KillExcludeUsers"].split():
        return []
    warning = (
        "The node will stop when you log out, because this machine is configured to kill user processes at"
        " logout (KillUserProcesses in logind.conf). To keep the node running, run it as a service. See"
        " docs/operate.md."
    )
    return [warning] if is_killed_at_logout else []


def _wait_for_json_line(process: subprocess.Popen[bytes], output: int) -> dict[str, Any]:
    """Wait for the first JSON object that a process prints, or return an empty dict if it exits without one."""
    while True:
        has_exited = process.poll() is not None
        for line in os.pread(output, os.fstat(output).st_size, 0).split(b"\n")[:-1]:
            if line.startswith(b"{"):
                return dict(json.loads(line))
        if has_exited:
            return {}
        time.sleep(POLL_INTERVAL_S)


def stop_node(home: NodeDirectory) -> bool:
    """Stop the node that runs in a node directory, wait for it to exit, and return whether it was running.

    The operating system identifies the process that listens on the node's socket. A PID file isn't used, because its
    PID could have been reused by another process.

    Raises:
        `ConfigError`: if this user or container can't send a signal to the node.
        `NodeUnreachableError`: if the node is still running after `STOP_TIMEOUT_S`.
    """
    deadline = time.monotonic() + STOP_TIMEOUT_S
    was_running = False
    pid = None
    while is_node_process_running(home.path):
        was_running = True
        if time.monotonic() > deadline:
            remedy = (
                f"To force it to stop, run `kill -9 {pid}`."
                if pid
                else "It is not responding and may still be starting."
            )
            raise NodeUnreachableError(
                f"The node in {home.path} is still running after {STOP_TIMEOUT_S:g} seconds.",
                hint=(f"Check the node's log. {remedy}"),
            )
        if pid is None:
            pid = _terminate_listening_process(home)
        time.sleep(POLL_INTERVAL_S)
    return was_running


def stop_local_nodes(home: NodeDirectory) -> bool:
    """Stop both local nodes of the project that `home` belongs to, and return whether either was running.

    A project gets a second local node when it gets a policy, and the first node may still be running.
    """
    local = find_local_node_by_directory(home.path)
    other = local is not None and stop_node(NodeDirectory(LocalNode(local.project, not local.ruled).home))
    return stop_node(home) or other


def _terminate_listening_process(home: NodeDirectory) -> int | None:
    """Send SIGTERM to the node and return its PID, or return `None` if the node is still starting or exiting."""
    pid = find_listening_pid(home.socket)
    if pid is None:
        return None
    if pid <= 0:
        raise ConfigError(
            f"Could not stop the node in {home.path}, because its process could not be identified. It may be"
            " running in another container, or it may be unresponsive. Stop it from the environment where"
            " it was started."
        )
    try:
        os.kill(pid, signal.SIGTERM)
    except ProcessLookupError:
        return None
    except PermissionError as exc:
        raise ConfigError(
            f"The node in {home.path} is running as a different user. Run this command as that user."
        ) from exc
    return pid
