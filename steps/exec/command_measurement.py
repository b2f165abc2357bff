"""Hashes the command line and `code` files of `comity exec`, for its intent and for code reviews.

If the command is this environment's Python interpreter, the distributions that it can import are measured too.
docs/spec/evidence.md specifies the encoding.
"""

from __future__ import annotations

import os
import shutil
import sys
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from comity.node.client import StepMeasurement
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.text_decoding import decode_text
from comity.steps.evidence.code_files import hash_text_file
from comity.steps.evidence.measurement import CodeMeasurement, hash_code_files, measure_context

PROCESS_DOMAIN: Final = "comity process v1"


@dataclass(frozen=True, slots=True)
class ProcessMeasurement:
    """The hex digest of a command line and its code files.

    `context` describes the Python environment. It is `None` if Comity can't tell what the command loads.
    """

    digest: str
    files: int
    context: StepMeasurement | None
    source: list[dict[str, str]]
    """The digests for code review, as returned by `hash_command_source`."""


def resolve_executable(command: Sequence[str]) -> Path:
    """Return the path of a command's executable, or raise `ConfigError` if it isn't found."""
    program = shutil.which(command[0])
    if program is None:
        raise ConfigError(f"{command[0]}: Command not found or not executable.")
    return Path(program)


def measure_process(command: Sequence[str], folder: Path, code_paths: Sequence[str]) -> ProcessMeasurement:
    """Hash a command line together with the files and directories that are listed as its code.

    Raises:
        `ConfigError`: if a file is missing or can't be read, or there are too many files or bytes.
    """
    paths = (path for name in code_paths for path in _iter_code_files(folder / name))
    hashed_entries = hash_code_files(
        paths, folder, f"the code ({', '.join(code_paths)})", "List only source files in `code`."
    )
    encoded_args = [arg.encode("utf-8", "surrogateescape") for arg in command]
    digest = sha256(
        encode({"domain": PROCESS_DOMAIN, "command": encoded_args, "files": hashed_entries})
    ).hex()
    context = None
    if is_current_interpreter(resolve_executable(command)):
        context = measure_context(CodeMeasurement(folder, digest, len(hashed_entries)))
    return ProcessMeasurement(
        digest, len(hashed_entries), context, hash_command_source(command, folder, code_paths)
    )


def hash_command_source(
    command: Sequence[str], folder: Path, code_paths: Sequence[str]
) -> list[dict[str, str]]:
    """Return the digests that a code review of a command covers: one for its arguments, and one for each code file.

    Raises:
        `ConfigError`: if a code file is missing or can't be read.
    """
    command_digest = sha256(encode([arg.encode("utf-8", "surrogateescape") for arg in command]))
    try:
        paths = (path for name in code_paths for path in _iter_code_files(folder / name))
        files = {os.path.relpath(path, folder): hash_text_file(path) for path in paths}
    except OSError as exc:
        raise ConfigError(f"Cannot hash the code ({', '.join(code_paths)}): {exc}") from exc
    return [{"(command)": command_digest.hex()}, files]


def explain_unreviewable_source(command: Sequence[str], folder: Path, source: list[dict[str, str]]) -> str:
    """Check that the `code` list in an intent file includes the script that the command runs.

    Return an error message if the script is clearly missing from the list, or else an empty string.
    """
    args = command[1:] if "/" not in command[0] or Path(command[0]).parent.name == "bin" else command
    scripts = [arg for arg in args if os.path.isfile(arg)]  # noqa: PTH113  # an argument can be too long for a path
    code = {os.path.realpath(folder / name) for name in source[1]}
    if not code or (scripts and code.isdisjoint(map(os.path.realpath, scripts))):
        return f"`code` in the intent file does not list {scripts[0] if scripts else 'any files'}"
    return ""


def hash_source_for_review(intent_file: Path, command: Sequence[str]) -> list[dict[str, str]]:
    """Hash a command line and the code files that its intent file lists, for use by a reviewer.

    Raises:
        `ConfigError`: if the intent file is invalid or lists no code.
    """
    try:
        text = decode_text(intent_file.read_bytes(), str(intent_file))
        code_paths = msgspec.convert(tomllib.loads(text).get("code", []), list[str])
    except (OSError, ValueError) as exc:
        raise ConfigError(f"{intent_file} is not a valid intent file: {exc}") from exc
    if not code_paths:
        raise ConfigError(f"{intent_file} lists no code to review. Add the command's source files to `code`.")
    return hash_command_source(command, intent_file.resolve().parent, code_paths)


def is_current_interpreter(program: Path) -> bool:
    """Check whether a program is the running Python interpreter, and so can import the same packages.

    Comparing the two executables isn't enough, because different virtual environments link to the same executable.
    Their parent and grandparent directories (such as `.venv/bin` and `.venv`) must match too, because Python looks
    there for its environment. Symlinks are resolved, so a symlink to an entire environment still counts as the same
    interpreter.
    """
    interpreter = Path(sys.executable)
    pairs = (
        (program, interpreter),
        (program.parent, interpreter.parent),
        (program.parent.parent, interpreter.parent.parent),
    )
    return all(
        program_path.resolve() == interpreter_path.resolve() for program_path, interpreter_path in pairs
    )


def _iter_code_files(path: Path) -> Iterator[Path]:
    """Yield `path` if it is a file, or else all regular files under it, skipping hidden directories and caches."""
    if path.is_file():
        yield path
        return
    if not path.is_dir():
        raise ConfigError(f"{path} is listed in `code`, but there is no such file or directory.")
    for folder, folders, files in os.walk(path):
        folders[:] = [name for name in folders if not name.startswith(".") and name != "__pycache__"]
        yield from (Path(folder, name) for name in files if Path(folder, name).is_file())
