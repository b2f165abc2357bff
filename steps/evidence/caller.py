"""Measures the script or notebook that calls Comity, along with the surrounding project files.

Code that was edited after the process loaded it is rejected.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import sys
import sysconfig
import time
import traceback
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any, Final, cast

from comity.node.client import StepRequest
from comity.protocol.errors import ConfigError
from comity.steps.evidence.loaded_files import add_project_modules, is_installed, try_hash_file
from comity.steps.evidence.measurement import (
    NOTEBOOK_CELLS,
    CodeMeasurement,
    find_code_root,
    is_changed_since,
    measure_code,
    resolve_parent_symlinks,
)
from comity.steps.evidence.source_scanner import scan_file
from comity.steps.evidence.sources import ProjectCode, attach_sources

_STDLIB_DIR: Final = sysconfig.get_path("stdlib")
_FORKED_WITHOUT_EXEC: Final = 0x40
"""The Linux process flag `PF_FORKNOEXEC`."""
_first_seen: dict[str, tuple[object, bytes]] = {}
"""The import spec of each loaded module and its digest when a step first saw it, keyed by file path."""


def measure_caller(
    caller_globals: Mapping[str, object], root: Path | str | None, extra_files: Iterable[str] = ()
) -> CodeMeasurement | None:
    """Measure the code of the script or notebook that has the given global namespace.

    Return `None` if there is nothing to measure: the caller has no file and no notebook cells, and no directory was
    passed as `root`.

    Args:
        extra_files: module files to include even if the caller doesn't import them.

    Raises:
        `ConfigError`: if `measure_code` fails, or if the process is running an older version of a file than the one on
            disk.
    """
    file = caller_globals.get("__file__")
    executed_cells = caller_globals.get(NOTEBOOK_CELLS)
    main = Path(file) if isinstance(file, str) else None
    cells = None
    if main is None and isinstance(executed_cells, list):
        cells = list(map(str, cast("list[object]", executed_cells)))
    elif main is None and root is None:
        return None
    code = measure_code(
        Path(root) if root is not None else find_code_root(main or Path(NOTEBOOK_CELLS)), cells, main
    )
    code = add_project_modules(code, extra_files, cells or [])
    for module_globals in _iter_module_globals(
        _find_files_edited_since_start(code.get_runnable_paths().union(code.external_digests))
    ):
        path = str(module_globals["__file__"])
        is_checked = _first_seen.get(path) == (module_globals.get("__spec__"), try_hash_file(path))
        if not is_checked and _is_stale(module_globals, if_in_doubt=False):
            raise _build_stale_code_error(path)
    return code


def _build_stale_code_error(file: str) -> ConfigError:
    return ConfigError(
        f"{file} was modified after this process loaded it, so the recorded code would differ from the code"
        " that is running. Restart the process, or reload the module."
    )


def measure_running_code(caller: FrameType, root: Path | str | None) -> CodeMeasurement:
    """Measure the calling code in a process that may run many steps, and check that it hasn't been edited.

    Code that has no source file is measured by its bytecode. See `measure_caller` for the exceptions raised.
    """
    caller_globals: Mapping[str, object] = caller.f_globals
    file = caller_globals.get("__file__")
    has_source = (
        Path(file).is_file()
        if isinstance(file, str)
        else isinstance(caller_globals.get(NOTEBOOK_CELLS), list)
    )
    if not has_source:
        outermost = caller
        while outermost.f_back is not None and outermost.f_back.f_globals is caller_globals:
            outermost = outermost.f_back
        caller_globals = {
            NOTEBOOK_CELLS: [_serialize_bytecode(outermost.f_code), _serialize_bytecode(caller.f_code)]
        }
    code = cast("CodeMeasurement", measure_caller(caller_globals, root, _list_running_files(caller)))
    _require_modules_unchanged(code)
    return code


def _list_running_files(caller: FrameType) -> set[str]:
    """Return the files of all loaded modules and of all frames on the call stack.

    Any of these files may contain code that the step runs. For example, an Airflow DAG file may pass a function to the
    step.
    """
    callers = [frame.f_globals for frame, _ in traceback.walk_stack(caller)]
    return {
        file
        for module_globals in _list_loaded_module_globals() + callers
        if isinstance(file := module_globals.get("__file__"), str)
    }


def list_calling_files(caller: FrameType, *, past_libraries: bool = False) -> list[Path | None]:
    """List the project's files on the call stack, from the calling frame outward.

    The list ends at whichever of these comes first:

    - A frame that runs a module's top-level code.
    - A frame in a library, unless `past_libraries` is set.
    - Code that has no file, which is listed as `None`.
    """
    files: list[Path | None] = []
    package = find_code_root(Path(str(caller.f_globals.get("__file__"))))
    for frame, _ in traceback.walk_stack(caller):
        file = str(frame.f_globals.get("__file__"))
        if not Path(file).is_file():
            return [*files, None]
        is_library = is_installed(file) or file.startswith(_STDLIB_DIR) or not file.endswith(".py")
        if not is_library or (is_installed(str(package)) and Path(file).is_relative_to(package)) or not files:
            files.append(Path(file).parent.resolve() / Path(file).name)
            if frame.f_code.co_name == "<module>":
                break
        elif not past_libraries:
            break
    return files


def attach_step_source(
    request: StepRequest, measurement: CodeMeasurement, caller: FrameType
) -> tuple[StepRequest, CodeMeasurement]:
    """Add a step's source files to its request and its code measurement, for use in code review.

    Return the updated request and measurement. The source files are found by following imports from one file on the
    call stack. That file is the innermost one that mentions the names of all outputs, or the outermost one if none
    does.

    Nothing is added if the code has no file, can't be read, or may have been edited since this process loaded it.
    """
    files = list_calling_files(caller, past_libraries=True)
    outputs = {out.asset for out in request.outputs}
    with contextlib.suppress(ConfigError, OSError):
        entry = next((f for f in files if f and outputs.issubset(scan_file(str(f)).strings)), files[-1])
        if entry is not None:
            code = ProjectCode(entry)
            inner_files = map(str, files[: files.index(entry)])
            source_files = code.collect_dependencies(
                [code.entry, *(file for file in inner_files if not is_installed(file))]
            )
            if not _may_be_stale(source_files | code.shared_files):
                return attach_sources(
                    request, measurement, dict.fromkeys(outputs, code.build_source(source_files))
                )
    return request, measurement


def _may_be_stale(files: Iterable[str]) -> bool:
    """Check whether there is any sign that the process is running an outdated version of one of the files."""
    return any(
        _is_stale(module_globals, if_in_doubt=True)
        for module_globals in _iter_module_globals(_find_files_edited_since_start(files))
    )


def _find_files_edited_since_start(files: Iterable[str]) -> list[str]:
    return [
        file for file in files if file.endswith(".py") and is_changed_since(file, _get_interpreter_start_ns())
    ]


def _is_stale(module_globals: Mapping[str, object], *, if_in_doubt: bool) -> bool:
    from comity.steps.evidence.stale_modules import is_module_stale

    return is_module_stale(module_globals, if_in_doubt=if_in_doubt)


@functools.cache
def _get_interpreter_start_ns() -> int:
    """Return the time at which the Python interpreter started, in nanoseconds, or 0 if it is unknown.

    For a forked process, use the ancestor that started the interpreter, because modules may predate the fork.
    """
    process = "self"
    with contextlib.suppress(OSError):
        while True:
            fields = Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()
            process = fields[1].decode()
            flags = int(fields[6])
            ticks = int(fields[19])
            if not flags & _FORKED_WITHOUT_EXEC:
                boot_ns = time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME)
                return boot_ns + ticks * 10**9 // os.sysconf("SC_CLK_TCK")
    return 0


def _iter_module_globals(files: list[str]) -> Iterator[Mapping[str, object]]:
    """Yield the global namespace of each module or stack frame that was loaded from one of the files."""
    real_paths = set(map(os.path.realpath, files))
    if not real_paths:
        return
    file_names = {path.rpartition(os.sep)[2] for path in files}
    callers = [frame.f_globals for frame, _ in traceback.walk_stack(inspect.currentframe())]
    for module_globals in _list_loaded_module_globals() + callers:
        file = module_globals.get("__file__")
        if not isinstance(file, str) or file.rpartition(os.sep)[2] not in file_names:
            continue
        if os.path.realpath(file) in real_paths:
            yield module_globals


def _list_loaded_module_globals() -> list[Mapping[str, object]]:
    """Return the global namespace of every loaded module, without triggering lazily loaded modules."""
    entries: list[object] = list(sys.modules.values())
    modules = (entry for entry in entries if issubclass(type(entry), ModuleType))
    return [object.__getattribute__(module, "__dict__") for module in modules]


def _serialize_bytecode(code: CodeType) -> str:
    """Serialize a code object's bytecode, names, and constants to a string that changes if the code changes."""
    return " ".join([code.co_code.hex(), *code.co_names, *map(_format_constant, code.co_consts)])


def _format_constant(value: Any) -> str:
    if isinstance(value, CodeType):
        return _serialize_bytecode(value)
    # Sort sets, because their order differs between processes.
    return repr(
        sorted(map(repr, cast("frozenset[object]", value))) if isinstance(value, frozenset) else value
    )


def _require_modules_unchanged(code: CodeMeasurement) -> None:
    """Raise `ConfigError` if a loaded project module was edited, but not reloaded, since an earlier step."""
    root_prefix = f"{code.root.resolve()}{os.sep}"
    for module_globals in _list_loaded_module_globals():
        file = module_globals.get("__file__")
        if not isinstance(file, str) or is_installed(file):
            continue
        if resolve_parent_symlinks(file) not in code.external_digests and not os.path.realpath(
            file
        ).startswith(root_prefix):
            continue
        spec = module_globals.get("__spec__")
        digest = try_hash_file(file)
        spec_before, digest_before = _first_seen.get(file, (spec, digest))
        if spec is spec_before and digest != digest_before:
            raise _build_stale_code_error(file)
        _first_seen[file] = spec, digest
