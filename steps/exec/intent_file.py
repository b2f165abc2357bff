"""Parses and validates the intent file for `comity exec`, including its command, inputs, and outputs."""

from __future__ import annotations

import os
import re
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import has_member_prefix
from comity.protocol.serialization.toml_document import TomlDocument
from comity.steps.storage.disk.asset_folder import NAME_BYTES_MAX, SIDECAR_SUFFIX, get_sidecar_path
from comity.steps.storage.disk.local_paths import parse_local_path, require_writable_path
from comity.steps.storage.files.named_file import NamedFileStore
from comity.steps.storage.interfaces import WrittenFile
from comity.steps.storage.store import DEFAULT_RETAINED_VERSIONS, VERSIONS_MAX
from comity.steps.tables.formats import FORMATS, MEDIA_TYPES

FILES_MAX: Final = 64
"""The limit on inputs, and separately on outputs, for one process. Split a larger process into several steps."""
TEXT_MAX: Final = 255
PATH_MAX: Final = 4_096
"""The maximum length of a path in bytes, as on Linux."""
COLUMNS_MAX: Final = 2_000
WAIT_S_MAX: Final = 7 * 24 * 3_600
"""The longest allowed wait, which is how long an intent stays open."""
FILE_NAME_BYTES_MAX: Final = NAME_BYTES_MAX - 64
"""The limit on a file name's length in bytes. It leaves room for the longer names of files written alongside."""
COMMAND_LINE_FIELDS: Final = frozenset(
    {"home", "folder", "run", "command", "ticket", "wait_s", "quiet_output"}
)
"""The fields of `ProcessPlan` that come from the command line instead of the intent file."""

_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,40}")
_EXPECTED_VALUES: Final = {
    "asset": "an asset name, such as released or clinic-north.example/released",
    "code": f"a list of at most {FILES_MAX} file paths",
    "columns": f"a list of at most {COLUMNS_MAX} column names",
    "decimal": '"," or "."',
    "encoding": 'the name of a text encoding, such as "cp1252"',
    "external_effect": "true or false",
    "file": "a file path",
    "format": '"parquet", "csv", or "file"',
    "header": "a line number, starting at 1",
    "inputs": f"a set of at most {FILES_MAX} [inputs.NAME] tables",
    "outputs": f"a set of 1 to {FILES_MAX} [outputs.NAME] tables",
    "separator": 'a single character, such as ";"',
    "step": f"a name of 1 to {TEXT_MAX} characters",
    "units": "true or false",
    "versions": f"an integer from 0 to {VERSIONS_MAX}",
}
"""A description of each key's valid values, for error messages. Other keys take strings of up to 255 characters."""

ShortText: TypeAlias = Annotated[str, msgspec.Meta(max_length=TEXT_MAX)]
NonEmptyText: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=TEXT_MAX)]
PathText: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=PATH_MAX)]
FileFormat: TypeAlias = Literal["parquet", "csv", "file"]
"""`file` is opaque content that Comity doesn't read as a table. Such an output is written whole or not at all."""


class PlannedInput(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An input of the command.

    Attributes:
        asset: The asset's name, as it appears in the policy. For a partner's asset, start with the partner's domain.
        file: The local path to the file, which must not be a symbolic link. The file's records are stored next to it in
            `FILE.comity`.
        partition: The partition key.
    """

    asset: NonEmptyText
    file: PathText
    partition: ShortText = ""

    @property
    def is_from_partner(self) -> bool:
        """Whether a partner wrote the input. Your own organization's assets have no member prefix in their names."""
        return has_member_prefix(self.asset)


class PlannedOutput(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An output of the command. `separator` and the fields after it describe how to read a CSV file (`CsvSettings`).

    Attributes:
        asset: The name of one of your organization's assets, as it appears in the policy.
        file: The local path where Comity saves the output. The file must not belong to another asset. In a preview, and
            in the `isolated` and `sampled` execution modes, the output is saved in an `.apart/` directory next to this
            path instead.
        partition: The partition key.
        format: `parquet`, `csv`, or `file`. Use `file` for non-tabular data, which can't be restricted or sampled. If
            the permit withholds any data, Comity rewrites a Parquet file from its cell values.
        media_type: The media type, such as `application/pdf`. Required if `format` is `file`.
        columns: The output's columns. Any other columns are dropped. Defaults to the policy's column list, if there is
            one.
        versions: The number of previous versions to retain. They are stored in `.versions/` next to the file. An
            export that relies on a filter list retains none.
        external_effect: Whether the command has a side effect that can't be undone, such as sending a message. If true,
            the command runs only in the `staged` execution mode.
        beyond_permit: What to do if the table contains more than its permit allows. `restrict` removes the excess data.
            `discard` discards the whole table, so the command itself must comply with `COMITY_PERMITTED`. With
            `discard`, the command doesn't start if the permit replaces values, filters rows, or checks the size of
            groups that are defined by a withheld column.
    """

    asset: NonEmptyText
    file: PathText
    partition: ShortText = ""
    format: FileFormat = "parquet"
    media_type: ShortText = ""
    columns: Annotated[tuple[NonEmptyText, ...], msgspec.Meta(max_length=COLUMNS_MAX)] | None = None
    versions: Annotated[int, msgspec.Meta(ge=0, le=VERSIONS_MAX)] = DEFAULT_RETAINED_VERSIONS
    external_effect: bool = False
    beyond_permit: Literal["restrict", "discard"] = "restrict"
    separator: ShortText = ""
    encoding: ShortText = ""
    decimal: ShortText = ""
    header: int = 0
    units: bool | None = None

    @property
    def should_restrict(self) -> bool:
        """Whether a table that exceeds its permit is restricted instead of discarded."""
        return self.beyond_permit == "restrict" and self.format != "file"

    @property
    def declared_media_type(self) -> str:
        """The media type that the intent declares for this output."""
        table_format = FORMATS.get(self.format)
        return self.media_type or (MEDIA_TYPES[table_format] if table_format is not None else "")

    def to_written_file(self, path: Path) -> WrittenFile:
        """Return a `WrittenFile` for the command's output at `path`, with this output's CSV settings.

        Raises:
            `ConfigError`: if a CSV setting is invalid.
        """
        return WrittenFile(
            path,
            separator=self.separator,
            encoding=self.encoding,
            decimal=self.decimal,
            header=self.header,
            units=self.units,
        )


class ProcessPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of an intent file, combined with the command-line arguments.

    Paths are relative to `folder`, the directory that contains the intent file. If `home` is empty, the node is located
    through environment variables. The fields listed in `COMMAND_LINE_FIELDS` come from the command line.

    Attributes:
        step: The name of the step. Within a run, each step requests a decision only once.
        outputs: Between 1 and 64 `[outputs.NAME]` tables. Names may contain lowercase letters, digits, and underscores.
        inputs: Up to 64 `[inputs.NAME]` tables.
        job: The job that the step belongs to, which is included in its records.
        purpose: The purpose of the step. Defaults to the node's `purpose` setting.
        location: The name of the code location, which is included in the step's records.
        revision: The commit that the code comes from, which is included in the step's records.
        code: Up to 64 files and directories to hash, along with the command line, to identify the step's code. Together
            they may contain up to 10,000 files and 256 MiB.
        credential: The ID of the credential to use. Defaults to the node's credential. The `--credential` option
            overrides this key.
    """

    home: Annotated[str, msgspec.Meta(max_length=PATH_MAX)]
    folder: PathText
    run: NonEmptyText
    command: Annotated[tuple[str, ...], msgspec.Meta(min_length=1, max_length=4_096)]
    step: NonEmptyText
    outputs: Annotated[dict[str, PlannedOutput], msgspec.Meta(min_length=1, max_length=FILES_MAX)]
    inputs: Annotated[dict[str, PlannedInput], msgspec.Meta(max_length=FILES_MAX)] = {}
    job: ShortText = ""
    purpose: ShortText = ""
    location: ShortText = ""
    revision: ShortText = ""
    code: Annotated[tuple[PathText, ...], msgspec.Meta(max_length=FILES_MAX)] = ()
    credential: ShortText = ""
    ticket: str = ""
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=WAIT_S_MAX)] = 0.0
    quiet_output: bool = False
    """Whether to redirect the command's stdout to stderr, because another program is reading stdout."""

    def resolve_path(self, file: str) -> Path:
        """Resolve a path from the intent file relative to the directory that contains the intent file."""
        return Path(self.folder, parse_local_path("file", file))

    def create_store(self, planned: PlannedInput | PlannedOutput) -> NamedFileStore:
        """Create the file store for an input or output. Inputs have no format, because the store never parses them."""
        file = self.resolve_path(planned.file)
        store = NamedFileStore(file.parent, name=file.name)
        if isinstance(planned, PlannedInput):
            return store
        store = replace(store, versions=planned.versions, restricts_written=planned.should_restrict)
        if planned.format == "file":
            return replace(store, raw_media_type=planned.media_type)
        return replace(store, format=planned.format)


def read_plan(document: TomlDocument) -> ProcessPlan:
    """Parse and validate an intent file that has been merged with the values from the command line.

    Raises:
        `ConfigError`: if a value is invalid. The message reports the file, line, and key.
    """
    plan = document.convert(ProcessPlan, _EXPECTED_VALUES)
    for kind, files in (("outputs", plan.outputs), ("inputs", plan.inputs)):
        for name, entry in files.items():
            if not _NAME.fullmatch(name):
                raise document.build_error(
                    (kind, name),
                    "input and output names may contain only lowercase letters, digits, and underscores,"
                    " because they are used in environment variable names",
                )
            parse_local_path(document.format_location((kind, name, "file")), entry.file)
    for name, output in plan.outputs.items():
        _validate_file_name(
            plan.resolve_path(output.file), document.format_location(("outputs", name, "file"))
        )
        require_writable_path(plan.resolve_path(output.file))
        if output.format == "file" and (not output.media_type or output.columns is not None):
            raise document.build_error(
                ("outputs", name),
                'an output with `format = "file"` requires `media_type` and cannot specify `columns`',
            )
        _validate_csv_settings(output, document, name)
    for name, planned_input in plan.inputs.items():
        _validate_file_name(
            plan.resolve_path(planned_input.file), document.format_location(("inputs", name, "file"))
        )
    for text in plan.code:
        _validate_file_name(plan.resolve_path(text), document.format_location(("code",)))
    _require_distinct_output_paths(plan, document)
    asset_partitions = {(output.asset, output.partition) for output in plan.outputs.values()}
    if len(asset_partitions) != len(plan.outputs):
        raise document.build_error(("outputs",), "two outputs refer to the same partition of the same asset")
    if any("\0" in arg for arg in plan.command):
        raise ConfigError("The command contains a null byte.")
    return plan


def _validate_csv_settings(output: PlannedOutput, document: TomlDocument, name: str) -> None:
    try:
        has_settings = output.to_written_file(Path()) != WrittenFile(Path())
    except ConfigError as exc:
        raise document.build_error(("outputs", name), str(exc)) from exc
    if has_settings and output.format != "csv":
        raise document.build_error(
            ("outputs", name),
            '`separator`, `encoding`, `decimal`, `header`, and `units` apply only to `format = "csv"`',
        )


def _require_distinct_output_paths(plan: ProcessPlan, document: TomlDocument) -> None:
    """Check that no output would overwrite another output, or an input that is a different asset."""
    inputs_by_path: dict[Path, set[tuple[str, str]]] = {}
    for entry in plan.inputs.values():
        for path in _resolve_file_and_sidecar(plan.resolve_path(entry.file)):
            inputs_by_path.setdefault(path, set()).add((entry.asset, entry.partition))
    output_paths: set[Path] = set()
    for name, output in plan.outputs.items():
        paths, asset_partition = (
            _resolve_file_and_sidecar(plan.resolve_path(output.file)),
            (output.asset, output.partition),
        )
        if not paths.isdisjoint(output_paths):
            raise document.build_error(
                ("outputs", name, "file"), "another output already writes to this file"
            )
        if any(inputs_by_path.get(path, {asset_partition}) != {asset_partition} for path in paths):
            raise document.build_error(
                ("outputs", name, "file"), "this file is also used as the input for a different asset"
            )
        if output.file.endswith(SIDECAR_SUFFIX):
            raise document.build_error(
                ("outputs", name, "file"),
                f"the {SIDECAR_SUFFIX} extension is reserved for Comity's sidecar files",
            )
        output_paths |= paths


def _resolve_file_and_sidecar(path: Path) -> set[Path]:
    """Return the paths of a data file and of the lineage file next to it, resolving symlinks in their directory."""
    real = Path(os.path.realpath(path.parent), path.name)
    return {real, get_sidecar_path(real)}


def _validate_file_name(path: Path, location: str) -> None:
    if not str(path).isprintable() or path.name in ("", ".", ".."):
        raise ConfigError(f"{location}: invalid file name")
    if len(path.name.encode()) > FILE_NAME_BYTES_MAX:
        raise ConfigError(f"{location}: the file name exceeds {FILE_NAME_BYTES_MAX} bytes")
