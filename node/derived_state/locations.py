"""Compares the destinations of exports with recipients' locations, by server and by whole path segments.

A destination is an absolute path or a normalized URL, as `comity export` displays it.
"""

from __future__ import annotations

import posixpath
import re
from typing import Final

_SERVER: Final = re.compile(r"(\w+://[^/]*)?")


def get_server(destination: str) -> str:
    """Return a URL's scheme and its bucket, account, or login, or an empty string for a local path."""
    match = _SERVER.match(destination)
    return match[0] if match else ""


def get_directory(destination: str) -> str:
    """Return the server and directory of a file, with a final slash. Views group files by it, and never by name."""
    return destination[: destination.rfind("/") + 1]


def resolve_dots(destination: str) -> str:
    """Remove the empty, `.`, and `..` segments from a file's or directory's path, as a server would."""
    server = get_server(destination)
    path = posixpath.normpath("/" + destination.removeprefix(server).lstrip("/"))
    return server + (path.rstrip("/") + "/" if destination.endswith("/") else path)


def is_within(destination: str, location: str) -> bool:
    """Check whether a file or directory is in `location` or below it. A location ends with a slash."""
    return resolve_dots(destination).startswith(location)
