"""Measures the code that has called Comity: a file and the files around it, or the cells of a notebook."""

from __future__ import annotations

import contextlib
import os
import sys
import sysconfig
import time
import traceback
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, Final, cast

from comity.node.client import StepForm
from comity.protocol.errors import ConfigError
from comity.steps.evidence.loaded_files import digest_of, is_installed, with_own_modules
from comity.steps.evidence.measurement import (
    CELLS,
    CodeMeasurement,
    code_root,
    is_touched,
    measure_code,
    real_place,
)
from comity.steps.evidence.python_text import text_of
from comity.steps.evidence.sources import Code, with_sources

_LIBRARY: Final = sysconfig.get_path("stdlib")
_first_seen: dict[str, tuple[object, bytes]] = {}
"""By file of a loaded module: the spec under which it was loaded, and its digest when a step first saw it."""


def measure_caller(
    names: Mapping[str, object], root: Path | str | None, loaded: Iterable[str] = ()
) -> CodeMeasurement | None:
    """Measure the code of a caller with these global names. None if it has no file and no cells, and no root is named.

    Args:
        loaded: files of modules that count even if the caller does not import them.

    Raises:
        ConfigError: as `measure_code`.
    """
    file, ran = names.get("__file__"), names.get(CELLS)
    main, cells = Path(file) if isinstance(file, str) else None, None
    if main is None and isinstance(ran, list):
        cells = list(map(str, cast("list[object]", ran)))
    elif main is None and root is None:
        return None
    code = measure_code(Path(root) if root is not None else code_root(main or Path(CELLS)), cells, main)
    return with_own_modules(code, loaded, cells or [])


def measure_running(caller: FrameType, root: Path | str | None) -> CodeMeasurement:
    """Measure the code of a step in a process that may run many. Code without a file counts by its byte code.

    Raises:
        ConfigError: as `measure_code`, or the process runs an older text of a file than the disk has.
    """
    names: Mapping[str, object] = caller.f_globals
    file = names.get("__file__")
    has_text = Path(file).is_file() if isinstance(file, str) else isinstance(names.get(CELLS), list)
    if not has_text:
        outermost = caller
        while outermost.f_back is not None and outermost.f_back.f_globals is names:
            outermost = outermost.f_back
        names = {CELLS: [_described(outermost.f_code), _described(caller.f_code)]}
    code = cast("CodeMeasurement", measure_caller(names, root, _running_files(caller)))
    _require_as_loaded(code)
    return code


def _running_files(caller: FrameType) -> set[str]:
    """The files of all modules and callers. Any of them may have passed a function to the step, as a DAG does."""
    callers = [frame.f_globals for frame, _ in traceback.walk_stack(caller)]
    return {file for names in _loaded_names() + callers if isinstance(file := names.get("__file__"), str)}


def calling_files(caller: FrameType, *, past_libraries: bool = False) -> list[Path | None]:
    """The file of a caller, and those of the project that have called it, up to the top level of a module.

    None stands for code without a file.
    """
    files: list[Path | None] = []
    package = code_root(Path(str(caller.f_globals.get("__file__"))))
    for frame, _ in traceback.walk_stack(caller):
        file = str(frame.f_globals.get("__file__"))
        if not Path(file).is_file():
            return [*files, None]
        is_library = is_installed(file) or file.startswith(_LIBRARY) or not file.endswith(".py")
        if not is_library or (is_installed(str(package)) and Path(file).is_relative_to(package)) or not files:
            files.append(Path(file).parent.resolve() / Path(file).name)
            if frame.f_code.co_name == "<module>":
                break
        elif not past_libraries:
            break
    return files


def with_source(
    form: StepForm, measured: CodeMeasurement, caller: FrameType
) -> tuple[StepForm, CodeMeasurement]:
    """Add the source of a step. Its entry is the nearest calling file that names all outputs, or else the outermost.

    There is none if that code has no file, cannot be read, or is not the code that this process has loaded.
    """
    files, outputs = calling_files(caller, past_libraries=True), {each.asset for each in form.outputs}
    with contextlib.suppress(ConfigError, OSError):
        entry = next((f for f in files if f and outputs.issubset(text_of(str(f)).strings)), files[-1])
        if entry is not None:
            code, inner = Code(entry), map(str, files[: files.index(entry)])
            own = code.own([code.entry, *(file for file in inner if not is_installed(file))])
            if _runs_as_written(own | code.shared, caller):
                return with_sources(form, measured, dict.fromkeys(outputs, code.source(own)))
    return form, measured


def _runs_as_written(files: Iterable[str], caller: FrameType) -> bool:
    """Whether the process runs the present text of the files that were written after it had started."""
    started_s = 0.0
    with contextlib.suppress(OSError):
        ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
        started_s = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")
    newer = [file for file in files if file.endswith(".py") and is_touched(file, int(started_s * 1e9))]
    frames = [frame for frame, _ in traceback.walk_stack(caller)]
    for file in newer:
        running = [each.f_code for each in frames if _is_file(each.f_globals, file)]
        for names in (names for names in _loaded_names() if _is_file(names, file)):
            own = [
                each for each in names.values() if type(each) is FunctionType and each.__globals__ is names
            ]
            running += [each.__code__ for each in own if each.__code__.co_filename == names["__file__"]]
            if not _has_constants(names, file):
                return False
            with contextlib.suppress(OSError):
                # The header of the byte code has the time of the text that was loaded.
                header = Path(str(names.get("__cached__"))).read_bytes()[4:12]
                if not any(header[:4]) and int.from_bytes(header[4:], "little") != int(
                    Path(file).stat().st_mtime
                ):
                    return False
        try:
            written = [compile(Path(file).read_bytes(), file, "exec", dont_inherit=True)] if running else []
        except (OSError, SyntaxError, ValueError):
            return False
        for each in written:
            written += [value for value in each.co_consts if isinstance(value, CodeType)]
        if not all(each in written for each in running):
            return False
    return True


def _has_constants(names: Mapping[str, object], file: str) -> bool:
    """Whether a loaded module has the numbers and strings that its file assigns at the top level."""
    import ast

    try:
        statements = ast.parse(Path(file).read_bytes()).body
    except (OSError, SyntaxError, ValueError):
        return False
    last = {
        target.id: each.value
        for each in statements
        if isinstance(each, ast.Assign | ast.AnnAssign)
        for target in (each.targets if isinstance(each, ast.Assign) else [each.target])
        if isinstance(target, ast.Name)
    }
    written = {name: value.value for name, value in last.items() if isinstance(value, ast.Constant)}
    return all(
        value is None or repr(names.get(name, value)) == repr(value) for name, value in written.items()
    )


def _is_file(names: Mapping[str, object], path: str) -> bool:
    file = names.get("__file__")
    return (
        isinstance(file, str)
        and file.endswith(Path(path).name)
        and Path(file).resolve() == Path(path).resolve()
    )


def _loaded_names() -> list[Mapping[str, object]]:
    """The global names of each loaded module. Reading an attribute of a module that is loaded lazily would load it."""
    modules: list[object] = list(sys.modules.values())
    return [
        object.__getattribute__(each, "__dict__") for each in modules if issubclass(type(each), ModuleType)
    ]


def _described(code: CodeType) -> str:
    """A text that differs if the code does. It has the names that the code mentions."""
    constants = [
        _described(value) if isinstance(value, CodeType) else _constant(value) for value in code.co_consts
    ]
    return " ".join([code.co_code.hex(), *code.co_names, *constants])


def _constant(value: Any) -> str:
    # The order of a set differs from one process to the next.
    return repr(
        sorted(map(repr, cast("frozenset[object]", value))) if isinstance(value, frozenset) else value
    )


def _require_as_loaded(code: CodeMeasurement) -> None:
    """Check that no loaded module of the code was edited since an earlier step, unless it was loaded again."""
    below = f"{code.root.resolve()}{os.sep}"
    for names in _loaded_names():
        file = names.get("__file__")
        if not isinstance(file, str) or is_installed(file):
            continue
        if real_place(file) not in code.outside and not os.path.realpath(file).startswith(below):
            continue
        spec, digest = names.get("__spec__"), digest_of(file)
        spec_before, digest_before = _first_seen.get(file, (spec, digest))
        if spec is spec_before and digest != digest_before:
            raise ConfigError(
                f"{file} was changed after this process had loaded it, so a record would name other code than runs:"
                " start the process again, or reload the module"
            )
        _first_seen[file] = spec, digest
