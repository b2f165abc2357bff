"""Runs a private nginx instance on loopback with one `server` block, for reverse proxy tests."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from system_tools import require_tool, run_tool

TEMP_PATH_KINDS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


@contextmanager
def run_nginx(server: str, directory: Path) -> Generator[None]:
    """Run nginx with all its files in the folder `directory`. It is listening on entry and is stopped on exit."""
    program = require_tool("nginx", "nginx")
    folders = "\n".join(f"{name}_temp_path {directory}/{name};" for name in TEMP_PATH_KINDS)
    config = directory / "nginx.conf"
    config.write_text(
        f"user root;\npid {directory}/nginx.pid;\nerror_log {directory}/error.log;\n"
        f"events {{}}\nhttp {{\n{folders}\n{server}\n}}\n"
    )
    command = (program, "-p", directory, "-c", config, "-e", directory / "error.log")
    run_tool(*command, "-t")
    run_tool(*command)
    try:
        yield
    finally:
        run_tool(*command, "-s", "stop")
