"""Rewrites msgspec's validation errors, which use JSON types and paths, to say which field is wrong and why."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final, cast

from comity.node.messages.escaping import quote_if_needed

_ERROR_PATTERN: Final = re.compile(
    r"(?P<said>.*?)(?: - at (?P<key>`key` in )?`\$(?P<path>[^`]*)`)?", re.DOTALL
)
_TYPE_NAME_PREFIX: Final = re.compile(r"not an? [A-Z]\w*: ")
"""Matches the prefix of a record's validation error, which is removed because it contains an internal class name."""
_PATH_SEGMENT: Final = re.compile(r"\.([^.\[]+)|\[(\d+|\.\.\.)\]")
_TYPE_DESCRIPTIONS: Final[Mapping[str, str]] = {
    "array": "a list",
    "bool": "true or false",
    "bytes": "base64-encoded bytes",
    "float": "a number",
    "int": "an integer",
    "null": "null",
    "object": "an object",
    "str": "a string",
}
_LABEL_FIELDS: Final = ("asset", "step", "name", "code", "run")
"""The fields that users would recognize a list entry by, in order of preference."""


def _describe_types(union: str) -> str:
    return " or ".join(_TYPE_DESCRIPTIONS.get(name, name) for name in union.split(" | "))


_REWRITE_RULES: Final[Sequence[tuple[str, Callable[[re.Match[str]], str]]]] = (
    (
        r"Expected `(.+)`, got `(.+)`",
        lambda m: f"expected {_describe_types(m[1])}, but got {_describe_types(m[2])}",
    ),
    (r"Expected `(?:str|array)` of length >= 1", lambda _: "must not be empty"),
    (
        r"Expected `str` of length ([<>])= (\d+)",
        lambda m: f"must have {_describe_limit(m[1])} {m[2]} characters",
    ),
    (
        r"Expected `array` of length ([<>])= (\d+)",
        lambda m: f"must have {_describe_limit(m[1])} {m[2]} entries",
    ),
    (r"Expected `array` of length (\d+)(?:, got .*)?", lambda m: f"must have exactly {m[1]} entries"),
    (r"Expected `str` matching regex .*", lambda _: "contains invalid characters"),
    (
        r"Expected `(?:int|float)` ([<>])= (\S+)",
        lambda m: f"must be {_describe_limit(m[1])} {m[2]}",
    ),
    (r"Object missing required field `(.+)`", lambda m: f"missing required field {m[1]}"),
    (r"Object contains unknown field `(.+)`", lambda m: f"unknown field {m[1]}"),
    (
        r"Invalid enum value '?(.*?)'?",
        lambda m: f"{quote_if_needed(m[1])} is not an allowed value",
    ),
    (r"Invalid base64 encoded string", lambda _: "must be valid base64"),
)


def _describe_limit(operator: str) -> str:
    return "at most" if operator == "<" else "at least"


def describe_validation_error(problem: Exception, value: object = None) -> str:
    """Describe in plain language which part of a value is invalid, and why.

    Args:
        problem: The msgspec error, or an exception that repeats its text. Any other text is returned unchanged.
        value: The complete value, if known. It is used to label list entries with their names.
    """
    parts = _ERROR_PATTERN.fullmatch(_TYPE_NAME_PREFIX.sub("", str(problem), count=1))
    error = parts["said"] if parts is not None else str(problem)
    reason = next(
        (rewrite(match) for pattern, rewrite in _REWRITE_RULES if (match := re.fullmatch(pattern, error))),
        error,
    )
    location = _describe_path(parts["path"] or "", value) if parts is not None else ""
    if parts is not None and parts["key"]:
        location = f"a key in {location}"
    return f"{location}: {reason}" if location else reason


def _describe_path(path: str, value: object) -> str:
    """Describe a JSON path in words, starting with the innermost element.

    An example is `entry 2 of columns in entry 1 of outputs (released)`, where `released` is the name of that output.
    """
    parts: list[str] = []
    field = ""
    for segment in _PATH_SEGMENT.finditer(path):
        if segment[1]:
            field = segment[1]
            value = _get_field(value, field)
            parts.append(field)
            continue
        parts[-1:] = [f"an entry of {field}"]
        if segment[2] != "...":
            entries = cast("Sequence[object]", value) if isinstance(value, list | tuple) else ()
            value = entries[int(segment[2])] if int(segment[2]) < len(entries) else None
            names = [
                name for key in _LABEL_FIELDS if (name := _get_field(value, key)) and isinstance(name, str)
            ]
            parts[-1] = f"entry {int(segment[2]) + 1} of {field}" + (
                f" ({quote_if_needed(names[0])})" if names else ""
            )
    return " in ".join(reversed(parts))


def _get_field(value: object, name: str) -> object:
    if isinstance(value, dict):
        return cast("dict[str, object]", value).get(name)
    return getattr(value, name, None)
