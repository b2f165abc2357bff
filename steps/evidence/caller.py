"""Measures the code that has called Comity: a file and the files around it, or the cells of a notebook."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any, cast

from comity.protocol.errors import ConfigError
from comity.steps.evidence.loaded_files import digest_of, is_installed
from comity.steps.evidence.measurement import CELLS, CodeMeasurement, code_root, measure_code

_first_seen: dict[str, tuple[object, bytes]] = {}
"""By file of a loaded module: the spec under which it was loaded, and its digest when a step first saw it."""


def measure_caller(names: Mapping[str, object], root: Path | str | None) -> CodeMeasurement | None:
    """Measure the code of a caller with these global names. None if it has no file and no cells, and no root is named.

    Raises:
        ConfigError: as `measure_code`.
    """
    file, ran = names.get("__file__"), names.get(CELLS)
    main, cells = Path(file) if isinstance(file, str) else None, None
    if main is None and isinstance(ran, list):
        cells = list(map(str, cast("list[object]", ran)))
    elif main is None and root is None:
        return None
    return measure_code(Path(root) if root is not None else code_root(main or Path(CELLS)), cells, main)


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
    code = cast("CodeMeasurement", measure_caller(names, root))
    _require_as_loaded(code.root)
    return code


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


def _require_as_loaded(root: Path) -> None:
    """Check that no loaded module below a folder was edited since an earlier step, unless it was loaded again."""
    below = f"{root.resolve()}{os.sep}"
    modules: list[object] = list(sys.modules.values())
    for module in [module for module in modules if issubclass(type(module), ModuleType)]:
        # Reading an attribute of a module that is loaded lazily would load it.
        names: Mapping[str, object] = object.__getattribute__(module, "__dict__")
        file = names.get("__file__")
        if not isinstance(file, str) or is_installed(file) or not os.path.realpath(file).startswith(below):
            continue
        spec, digest = names.get("__spec__"), digest_of(file)
        spec_before, digest_before = _first_seen.get(file, (spec, digest))
        if spec is spec_before and digest != digest_before:
            raise ConfigError(
                f"{file} was changed after this process had loaded it, so a record would name other code than runs:"
                " start the process again, or reload the module"
            )
        _first_seen[file] = spec, digest
