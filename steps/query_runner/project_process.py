"""The process that loads a Dagster project for the runner, and the messages that the two exchange.

The runner sends one message per line, and gets one reply to each. The process confines itself before it imports the
project, and has no access to the node except for the questions that it asks in its replies.
"""

from __future__ import annotations

import os
import pkgutil
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, Literal, NoReturn, TypeAlias

import msgspec

from comity.libraries.os_utils.request_pipe import take_standard_streams
from comity.node.client import PartnerAsset, ReadResponse
from comity.node.client.runner_pipe import ExtractTableSpec
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import SealedFileHeader
from comity.steps.query_runner.confinement import ProjectAccess, confine_project

MODULE_NAME: Final = "comity.steps.query_runner.project_process"
_PROJECT_LOADER: Final = "comity.dagster_bridge.projects.agent_reads:load_confined_project"
"""The import path of the function that loads a project, which only the Dagster integration can do."""


class Load(msgspec.Struct, tag=True):
    file: str
    root: str
    access: ProjectAccess
    runner_pid: int


class Restart(msgspec.Struct, tag=True):
    """A request to confine the process, and then to run this module again with the project's own interpreter.

    That interpreter can't be started first, because its environment runs code at startup, through `.pth` files.
    """

    python: str
    access: ProjectAccess
    runner_pid: int


class Read(msgspec.Struct, tag=True):
    """A request to find a partition. Its rows stay available until the next `Read` or `Release`."""

    table: ExtractTableSpec
    partition: str
    way: str
    index_levels: Literal["all", "named", "none"]
    has_keys: bool


class HashList(msgspec.Struct, tag=True):
    """A request to hash a filter list, given its ID and the media type in its record."""

    asset: str
    media_type: str


class Fetch(msgspec.Struct, tag=True):
    """A request for the next bytes of an Arrow IPC stream of the rows. A new `stream` starts at the first row."""

    stream: int


class Release(msgspec.Struct, tag=True):
    """A request to close the project's Dagster instance and resources."""


_Message: TypeAlias = Restart | Load | Read | HashList | Fetch | Release


class Reply(msgspec.Struct, omit_defaults=True):
    """A result, or one of three questions that the runner answers in its next message. None of it is trusted.

    Attributes:
        content: asks whether a digest and size match the required version.
        header: asks for the key of a sealed file.
        needs_partner_assets: asks for the list from which `partner_assets` builds its definitions.
        modules: the files of the modules that loading the project imported.
        rows: the partition's row count, or `None` if it wasn't found.
        list_copy: the fields of a `ListCopy`, or `None` if the list wasn't found.
    """

    content: tuple[str, int] | None = None
    header: SealedFileHeader | None = None
    needs_partner_assets: bool = False
    error: str = ""
    modules: list[str] = []
    rows: int | None = None
    is_large: bool = False
    data: bytes = b""
    list_copy: Any = None


class _ProjectServer:
    def __init__(self) -> None:
        self._pipe = take_standard_streams()
        self._project: Any = None
        self._table: Any = None
        self._streams: dict[int, Iterator[bytes]] = {}

    def serve(self) -> None:
        self._pipe.serve(_Message, self._reply)

    def _reply(self, message: _Message) -> Reply:
        known_modules = set(sys.modules) if isinstance(message, Load) else None
        try:
            reply = self._handle(message)
        except (Exception, SystemExit) as exc:  # noqa: BLE001  # the project's own code may raise anything
            origin = traceback.extract_tb(exc.__traceback__)[-1]
            reply = Reply(error=f"{type(exc).__name__} at {origin.filename}:{origin.lineno}: {exc}")
        if known_modules is not None:
            # Read `__dict__` directly, because accessing an attribute of a lazy module triggers an import.
            modules = [sys.modules[name] for name in sys.modules.keys() - known_modules]
            files = (getattr(module, "__dict__", {}).get("__file__") for module in modules)
            reply.modules = [file for file in files if isinstance(file, str)]
        return reply

    def _ask(self, question: Reply, answer_type: Any) -> Any:
        self._pipe.send(question)
        return msgspec.json.decode(self._pipe.incoming.readline(), type=answer_type)

    def _restart(self, message: Restart) -> NoReturn:
        confine_project(message.access, message.runner_pid)
        if not os.access(message.python, os.X_OK):
            raise ConfigError(f"Cannot run {message.python}. Correct `python` under [agents] in node.toml.")
        self._pipe.send(Reply())
        os.dup2(self._pipe.incoming.fileno(), 0)
        os.dup2(self._pipe.outgoing.fileno(), 1)
        os.execv(message.python, [message.python, "-P", "-m", MODULE_NAME])  # noqa: S606  # the process is confined

    def _handle(self, message: _Message) -> Reply:
        if isinstance(message, Restart):
            self._restart(message)
        if isinstance(message, Load):
            confine_project(message.access, message.runner_pid)
            self._project = pkgutil.resolve_name(_PROJECT_LOADER)(
                Path(message.file),
                Path(message.root),
                lambda: self._ask(Reply(needs_partner_assets=True), list[PartnerAsset]),
            )
            return Reply()
        # These modules start threads, so they can't be imported before the process is confined.
        from comity.steps.query_runner import project_rows, sources

        if isinstance(message, Fetch):
            chunks = self._streams.setdefault(message.stream, project_rows.iter_stream_chunks(self._table))
            return Reply(data=next(chunks, b""))
        self._table = None
        self._streams = {}
        if isinstance(message, Release):
            self._project.release()
            return Reply()
        if isinstance(message, HashList):
            return Reply(list_copy=self._project.hash_list(message.asset, message.media_type))
        lookup = sources.PartitionLookup(
            message.table,
            message.partition,
            message.way,
            lambda digest, size: self._ask(Reply(content=(digest, size)), ReadResponse),
            (lambda header: self._ask(Reply(header=header), bytes | None)) if message.has_keys else None,
        )
        if (value := self._project.read(lookup)) is None:
            return Reply()
        self._table, is_large = project_rows.prepare_table(value, message.table.columns, message.index_levels)
        return Reply(rows=len(self._table), is_large=is_large)


if __name__ == "__main__":
    _ProjectServer().serve()
