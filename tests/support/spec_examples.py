"""Parses the examples in docs/spec and compares them with real values, for tests of the specification.

An example is written as `{name: value, ...}`. `...` and `<words>` stand for an omitted value, and `[...3]` stands for
three omitted values. At the end of a list, `...` stands for the remaining items. A code with parameters is written as
`code(name=value)`, a cause is shown without its rule, and a digest is shortened to its first digits.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

SPEC = Path(__file__).resolve().parents[2] / "docs" / "spec"

_TOKEN = re.compile(
    r"""\s*(?:
      (?P<rest>\.\.\.\d*)
    | (?P<left_out><[^>]*>)
    | (?P<text>"(?:\\.|[^"\\])*")
    | (?P<sign>[{}\[\](),]|:(?=\s))
    | (?P<word>(?:[^\s{}\[\](),":]|:(?!\s))+)
    )""",
    re.VERBOSE,
)


class Placeholder:
    """A value that an example in the specification omits. It matches any real value."""

    def __repr__(self) -> str:
        return "..."


OMITTED = Placeholder()


def read_example_text(page: str) -> str:
    """Return the text of a specification page's "Example" section, up to the next heading."""
    text = (SPEC / f"{page}.md").read_text(encoding="utf-8")
    return re.split(r"^#{2,3} ", text.partition("# Example\n")[2], maxsplit=1, flags=re.MULTILINE)[0]


def parse_example(text: str, label: str = "") -> Any:
    """Parse the first `{...}` value after `label` in `text` into lists, dictionaries, strings, and integers."""
    start = text.index("{", text.index(label))
    value, _ = _parse_value(text, start)
    return value


def _read_token(text: str, position: int) -> tuple[str, str, int]:
    token_match = _TOKEN.match(text, position)
    assert token_match is not None, text[position : position + 40]
    kind = str(token_match.lastgroup)
    return kind, token_match[kind], token_match.end()


def _parse_value(text: str, position: int) -> tuple[Any, int]:
    kind, token, after = _read_token(text, position)
    if kind in ("rest", "left_out"):
        return OMITTED, after
    if kind == "text":
        return re.sub(r"\\(.)", lambda m: "\n" if m[1] == "n" else m[1], token[1:-1]), after
    if token == "{":
        return _parse_map(text, after)
    if token == "[":
        return _parse_list(text, after)
    assert kind == "word", token
    next_kind, mark, after_mark = _read_token(text, after) if after < len(text) else ("", "", after)
    if next_kind == "sign" and mark == "(" and text[after] == "(":
        return _parse_coded_reason(token, text, after_mark)
    if re.fullmatch(r"-?(?:0|[1-9]\d{0,18})", token):
        return int(token), after
    if token == "true":
        return True, after
    return _parse_unquoted_string(token, text, after)


def _parse_unquoted_string(first: str, text: str, position: int) -> tuple[str, int]:
    words = [first]
    while True:
        kind, token, after = _read_token(text, position)
        if kind != "word":
            return " ".join(words), position
        words.append(token)
        position = after


def _parse_map(text: str, position: int) -> tuple[dict[str, Any], int]:
    entries: dict[str, Any] = {}
    while True:
        kind, name, position = _read_token(text, position)
        if name == "}":
            return entries, position
        if kind == "rest":
            entries["..."] = OMITTED
        elif kind == "word":
            _, colon, position = _read_token(text, position)
            assert colon == ":", name
            entries[name], position = _parse_value(text, position)


def _parse_list(text: str, position: int) -> tuple[list[Any], int]:
    items: list[Any] = []
    while True:
        _, mark, after = _read_token(text, position)
        if mark == "]":
            return items, after
        if mark == ",":
            position = after
            continue
        item, position = _parse_value(text, position)
        items.append(item)


def _parse_coded_reason(code: str, text: str, position: int) -> tuple[dict[str, Any], int]:
    end = text.index(")", position)
    parameters: dict[str, Any] = {}
    name = ""
    for part in text[position:end].split(","):
        if "=" in part:
            name, _, value = part.strip().partition("=")
            parameters[name] = int(value) if value.isdecimal() else value
        else:
            # This continues a comma-separated list within one parameter, which is how causes list column names.
            parameters[name] += f",{part.strip()}"
    return {"code": code, **({"parameters": parameters} if parameters else {})}, end + 1


def find_difference(example: Any, actual: Any, where: str = "") -> str | None:
    """Describe the first mismatch between a parsed example and a real value, or return `None` if they match.

    `actual` must consist of built-in types.
    """
    if example is OMITTED:
        return None
    if isinstance(actual, bytes):
        actual = actual.hex()
        # A digest prefix that contains only decimal digits was parsed as a number, so convert it back to a string.
        return None if actual.startswith(str(example)) else f"{where}: {example} for {actual}"
    if isinstance(example, dict) and isinstance(actual, dict):
        listed_fields = {name: item for name, item in example.items() if name != "..."}
        if set(listed_fields) <= {"code", "parameters"}:
            actual = {name: item for name, item in actual.items() if name != "rule"}
        if "..." not in example and set(listed_fields) != set(actual):
            return f"{where}: {sorted(set(listed_fields) ^ set(actual))}"
        for name, item in listed_fields.items():
            if name not in actual:
                return f"{where}: no {name}"
            if (difference := find_difference(item, actual[name], f"{where}.{name}")) is not None:
                return difference
        return None
    if isinstance(example, list) and isinstance(actual, list | tuple):
        return _find_list_difference(example, actual, where)
    if isinstance(example, str) and isinstance(actual, dict):
        return find_difference({"code": example}, actual, where)
    return None if example == actual else f"{where}: {example!r} for {actual!r}"


def _find_list_difference(example: list[Any], actual: list[Any] | tuple[Any, ...], where: str) -> str | None:
    if example and example[-1] is OMITTED:
        example, actual = example[:-1], actual[: len(example) - 1]
    if len(example) != len(actual):
        return f"{where}: {len(example)} for {len(actual)}"
    for index, (item, other) in enumerate(zip(example, actual, strict=True)):
        if (difference := find_difference(item, other, f"{where}[{index}]")) is not None:
            return difference
    return None
