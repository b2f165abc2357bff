"""Defines the form of a warning about a file or a draft, as `comity policy lint` gives it. It checks nothing."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from comity.attestation.policy.nesting_guard import LintProblem
from comity.protocol.serialization.toml_document import KeyPath, TomlDocument

FileWarning = dict[str, Any]
"""A warning in the form of `comity policy lint`: file, line, column, code, message and hint."""


def build_file_warning(
    file: str, code: str, message: str, hint: str, line: int = 0, column: int = 0
) -> FileWarning:
    """A warning about a file, or about a place in it."""
    return {"file": file, "line": line, "column": column, "code": code, "message": message, "hint": hint}


def collect_lint_warnings(file: str, problems: Iterable[LintProblem]) -> list[FileWarning]:
    """Those of the problems of some rules that are no errors."""
    warnings = (problem for problem in problems if problem.severity == "warning")
    return [build_file_warning(file, w.code, w.message, w.hint, w.line, w.column) for w in warnings]


def build_key_warning(
    document: TomlDocument, key: KeyPath, code: str, message: str, hint: str
) -> FileWarning:
    """A warning about one key of a file."""
    return build_file_warning(
        document.source,
        code,
        f"{document.format_key(key)}: {message}",
        hint,
        document.find_key_line(key) or 1,
        1,
    )
