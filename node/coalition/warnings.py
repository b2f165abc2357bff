"""Builds warnings about files and drafts, in the format that `comity policy lint` reports. It runs no checks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from comity.attestation.policy.nesting_guard import LintProblem
from comity.protocol.serialization.toml_document import KeyPath, TomlDocument

FileWarning = dict[str, Any]
"""A warning in the format of `comity policy lint`, with a file, line, column, code, message, and hint."""


def build_file_warning(
    file: str, code: str, message: str, hint: str, line: int = 0, column: int = 0
) -> FileWarning:
    """Build a warning about a file, optionally at a specific line and column."""
    return {"file": file, "line": line, "column": column, "code": code, "message": message, "hint": hint}


def collect_lint_warnings(file: str, problems: Iterable[LintProblem]) -> list[FileWarning]:
    """Convert the lint problems whose severity is `warning` to file warnings, and skip the errors."""
    warnings = (problem for problem in problems if problem.severity == "warning")
    return [build_file_warning(file, w.code, w.message, w.hint, w.line, w.column) for w in warnings]


def build_key_warning(
    document: TomlDocument, key: KeyPath, code: str, message: str, hint: str
) -> FileWarning:
    """Build a warning that points to the line of a key in a TOML file."""
    return build_file_warning(
        document.source,
        code,
        f"{document.format_key(key)}: {message}",
        hint,
        document.find_key_line(key) or 1,
        1,
    )
