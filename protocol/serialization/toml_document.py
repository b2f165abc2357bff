"""Parses all hand-written TOML files: settings, coalition files, cards, roots, policies, and intent files.

Every error reports the file, line, and key. `parse_toml` parses a string, and `read_toml` in
`node/node_dir/private_files.py` reads a file.

There are two ways to turn a parsed file into typed objects. `TomlDocument.read` follows annotations that say how each
field is written in TOML. `TomlDocument.convert` follows a msgspec schema, and is fast for long lists.
"""

from __future__ import annotations

import difflib
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, is_dataclass
from functools import lru_cache
from inspect import Parameter, signature
from types import UnionType
from typing import (
    Annotated,
    Any,
    Final,
    TypeAlias,
    Union,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.serialization.text_decoding import decode_text

KeyPath: TypeAlias = tuple[str | int, ...]
"""The path to a value from the root of a document, made up of table names, keys, and indices into arrays of tables."""

CARD: Final = "a node card"
COALITION: Final = "a coalition file"
POLICY: Final = "a policy file"
ROOTS: Final = "a roots file"
TAXONOMY: Final = "a taxonomy file"
SETTINGS: Final = "a node settings file"
_ROOTS_KEYS: Final = frozenset({"coalition", "epoch_number", "epoch"})
_KEYS_BY_FILE_KIND: Final[tuple[tuple[str, frozenset[str]], ...]] = (
    (CARD, frozenset({"organization_key", "node_key"})),
    (COALITION, frozenset({"members", "records", "draft"})),
    (ROOTS, _ROOTS_KEYS),
    (TAXONOMY, frozenset({"classes"})),
    (POLICY, frozenset({"rules", "assets", "purposes", "tables"})),
    (SETTINGS, frozenset({"listen"})),
)
"""The keys that identify each kind of file. A coalition file also contains all keys of a roots file."""

_DISPLAY_CHARS_MAX: Final = 80
_POSSIBLE_PASSWORD: Final = re.compile(r"(?<=://).*@.*|password\s*=.*")
_AT_LINE: Final = re.compile(r" \(at (?:line (\d+), column (\d+)|(end of document))\)$")
_KEY: Final = re.compile(r"\s*(?:\[\[?\s*)?([A-Za-z0-9_.\"-]{1,80})\s*(?:=|\])")
_DUPLICATE_KEY_ERRORS: Final = ("Cannot overwrite a value", "Cannot declare", "Cannot mutate")
"""The prefixes of the `tomllib` error messages for a key or table that is defined twice."""
_TOKEN: Final = re.compile(
    r'''"""(?:[^"\\]+|\\.|"(?!""))*"{3,5}|\'\'\'(?:[^']+|'(?!''))*'{3,5}'''
    r"""|"(?:[^"\\]+|\\.)*"|'[^']*'|\#[^\n]*|[][{}=\n]""",
    re.DOTALL,
)
"""Matches whole strings and comments, and the punctuation that starts or ends a statement."""


@dataclass(frozen=True, slots=True)
class TomlFormat:
    """An annotation that specifies how a field's value is written in TOML files.

    Use it as in `Annotated[bytes, TomlFormat(description, parse)]`.

    Attributes:
        description: a description of the expected value, for error messages.
        parse: converts the TOML value, or raises `ValueError` or `DecodeError`. If it is `None`, msgspec converts the
            value to the field's type.
    """

    description: str
    parse: Callable[[Any], Any] | None = None

    @staticmethod
    def from_annotation(schema: Any) -> TomlFormat:
        """Return the `TomlFormat` in an `Annotated` type, or an empty format if the type has none."""
        return next((arg for arg in get_args(schema) if isinstance(arg, TomlFormat)), TomlFormat(""))


@dataclass(frozen=True, slots=True)
class Field:
    """The type of one key in a TOML table, as accepted by `TomlDocument.read`, and whether the key is required."""

    value_type: Any
    required: bool = False


class InconsistentConfigError(ConfigError):
    """Raised when parts of a configuration file contradict each other. `key` is the path of the invalid part."""

    def __init__(self, key: KeyPath, problem: str) -> None:
        super().__init__(f"{'.'.join(map(str, key))}: {problem}")
        self.key = key
        self.problem = problem


@dataclass(frozen=True, slots=True)
class TomlDocument:
    """A parsed TOML file with its original text. `source` is the file name to show in error messages."""

    source: str
    text: str
    values: dict[str, Any]

    def format_location(self, key: KeyPath) -> str:
        """Format a key's location as the prefix of an error message, such as `coalition.toml:12: members[1].keys`."""
        line = self.find_key_line(key)
        return f"{self.source}{'' if line is None else f':{line}'}: {self.format_key(key)}"

    def build_error(self, key: KeyPath, problem: str) -> ConfigError:
        """Build a `ConfigError` that reports `problem` with the file, line, and key."""
        return ConfigError(f"{self.format_location(key)}: {problem}")

    def build_unknown_key_error(self, key: KeyPath, known: Sequence[str]) -> ConfigError:
        """Build the error for an unrecognized key, suggesting the most similar known key."""
        return self.build_error(key, f"unknown key; {suggest_closest_name(str(key[-1]), known)}")

    def build_unknown_value_error(
        self, key: KeyPath, what: str, name: str, known: Sequence[str]
    ) -> ConfigError:
        """Build the error for a value that is not one of the `known` names, suggesting the most similar name."""
        return self.build_error(key, f"unknown {what} {name}; {suggest_closest_name(name, known)}")

    def format_key(self, key: KeyPath) -> str:
        """Format a key path for display, such as `members[1].nodes[0].key`."""
        parts = (f"[{part}]" if isinstance(part, int) else f".{part:.{_DISPLAY_CHARS_MAX}}" for part in key)
        return "".join(parts).removeprefix(".")

    def require_kind(self, expected_kind: str) -> None:
        """Check that the file is not obviously a different kind of file than expected.

        All other validation is left to the parser for that kind of file.

        Raises:
            `ConfigError`: if the file is of another kind. The message says which kind.
        """
        kinds = [kind for kind, keys in _KEYS_BY_FILE_KIND if keys & self.values.keys()]
        if ROOTS in kinds and (COALITION in kinds or not self.values.keys() >= _ROOTS_KEYS):
            kinds.remove(ROOTS)
        # A file with keys of several kinds may be of the expected kind but contain a mistake. Let its parser report the
        # key and line.
        if kinds and expected_kind not in kinds:
            raise ConfigError(f"{self.source}: expected {expected_kind}, but this is {kinds[0]}.")

    def read(self, schema: Any, key: KeyPath = (), value: Any = None) -> Any:
        """Convert a TOML value and everything nested in it to the type `schema`.

        `schema` is one of the following:

        - For a table with fixed keys, a class with those fields, or a mapping from each key to its `Field`.
        - For an array of tables, a tuple type of such a class.
        - For a table whose keys the user chooses, a `Mapping` type.
        - For any other value, a type annotated with `TomlFormat`.

        Args:
            key: the path of the value. By default, the whole file is converted.
            value: the value at `key`.

        Raises:
            `ConfigError`: if a key is unknown or missing, or if a value is invalid.
        """
        value = value if key else self.values
        if isinstance(schema, Mapping):
            return self._read_table(cast("Mapping[str, Field]", schema), key, value)
        if fields := get_toml_fields(schema):
            return schema(**self._read_table(fields, key, value))
        parts = get_args(schema)
        if get_origin(schema) is Mapping:
            return {
                self.read(parts[0], (*key, name), name): self.read(parts[1], (*key, name), part)
                for name, part in self._require_table(key, value).items()
            }
        toml_format = TomlFormat.from_annotation(schema)
        plain = parts[0] if toml_format.description and toml_format.parse is None else schema
        if get_origin(plain) is tuple and get_toml_fields(element := get_args(plain)[0]):
            if not isinstance(value, list):
                heading = ".".join(part for part in key if isinstance(part, str))
                raise self.build_error(key, f"expected an array of tables, each starting with [[{heading}]]")
            tables = enumerate(cast("Sequence[Any]", value))
            return tuple(self.read(element, (*key, index), table) for index, table in tables)
        try:
            return msgspec.convert(value, schema) if toml_format.parse is None else toml_format.parse(value)
        except (ValueError, DecodeError) as exc:
            raise self.build_error(
                key, _format_value_error(exc, value, toml_format.description, get_args(parts[0]))
            ) from exc

    def _read_table(self, fields: Mapping[str, Field], key: KeyPath, value: Any) -> dict[str, Any]:
        table = self._require_table(key, value)
        known = {name: part for name, part in table.items() if name in fields}
        values = {
            name: self.read(fields[name].value_type, (*key, name), part) for name, part in known.items()
        }
        self._validate_table_keys(fields, key, table, {})
        return values

    def _require_table(self, key: KeyPath, value: Any) -> dict[str, Any]:
        if not isinstance(value, dict):
            raise self.build_error(key, "expected a table")
        return cast("dict[str, Any]", value)

    def _validate_table_keys(
        self,
        fields: Mapping[str, Field],
        key: KeyPath,
        table: Mapping[str, Any],
        descriptions: Mapping[str, str],
    ) -> None:
        """Raise `ConfigError` if a TOML table has an unknown key or is missing a required key."""
        for name in table:
            if name not in fields:
                raise self.build_unknown_key_error((*key, name), tuple(fields))
        for name, field in fields.items():
            if field.required and name not in table:
                description = TomlFormat.from_annotation(field.value_type).description or descriptions.get(
                    name
                )
                expected = f"; expected {description}" if description else ""
                raise self.build_error((*key, name), f"required key is missing{expected}")

    def convert[T](self, schema: type[T], descriptions: Mapping[str, str]) -> T:
        """Convert the whole file using a msgspec schema.

        Args:
            schema: a msgspec struct that forbids unknown fields.
            descriptions: descriptions of the expected field values, for error messages. For a field without a
                description, msgspec's message is used.

        Raises:
            `ConfigError`: if a key is unknown or missing, or if a value is invalid.
        """
        try:
            return msgspec.convert(self.values, schema)
        except msgspec.ValidationError as exc:
            raise self._build_schema_error((), self.values, schema, descriptions, str(exc)) from exc

    def _build_schema_error(
        self, key: KeyPath, value: Any, schema: Any, descriptions: Mapping[str, str], problem: str
    ) -> ConfigError:
        """Build the error for the innermost part of `value` that doesn't match `schema`."""
        schemas = get_args(schema) if get_origin(schema) in (Union, UnionType) else (schema,)
        tables = filter(None, map(get_toml_fields, schemas if isinstance(value, dict) else ()))
        fields: Mapping[str, Field] = next(tables, dict[str, Field]())
        if fields:
            self._validate_table_keys(fields, key, cast("dict[str, Any]", value), descriptions)
        for name, part, part_schema in _iter_child_values(value, schema):
            try:
                msgspec.convert(part, part_schema)
            except msgspec.ValidationError as exc:
                if name in fields:
                    # Keys inside a field are chosen by the user, so they reuse the description of the enclosing field.
                    problem = f"expected {descriptions[str(name)]}" if name in descriptions else str(exc)
                return self._build_schema_error((*key, name), part, part_schema, descriptions, problem)
        return self.build_error(key, problem.partition(" - at `")[0])

    def list_header_lines(self) -> list[int]:
        """Return the line numbers of all table headers."""
        return [line for line, statement in _iter_statements(self.text) if statement.lstrip().startswith("[")]

    def find_key_line(self, key: KeyPath) -> int | None:
        """Return the line number of a key or, if the key is missing, of the table that would contain it.

        Return `None` if the key is missing and would belong at the top level of the file.
        """
        exact_lines, prefix_lines = _index_key_lines(self.text)
        if key in prefix_lines:
            return prefix_lines[key]
        return next(
            (exact_lines[key[:n]] for n in range(len(key) - 1, 0, -1) if key[:n] in exact_lines), None
        )


def parse_toml(text: str | bytes, bytes_max: int, source: str) -> TomlDocument:
    """Parse TOML text into a `TomlDocument`. `source` is the name to show in error messages.

    Raises:
        `ConfigError`: if the text is longer than `bytes_max`, or is not valid text or TOML. The message reports the
            line and key.
    """
    data = text.encode(errors="surrogatepass") if isinstance(text, str) else text
    if len(data) > bytes_max:
        raise ConfigError(
            f"{source}: the file is larger than {bytes_max} bytes. Check that you specified the right file."
        )
    decoded = decode_text(data, source)
    try:
        return TomlDocument(source, decoded.replace("\r\n", "\n"), tomllib.loads(decoded))
    except (ValueError, OverflowError, RecursionError) as exc:
        # This covers TOMLDecodeError, numbers that are too long for Python, and arrays that are nested too deeply.
        raise ConfigError(_format_syntax_error(str(exc), decoded, source)) from exc


def suggest_closest_name(name: str, known: Sequence[str]) -> str:
    """Return a "did you mean" hint for the most similar known name, or list all known names if none is similar."""
    close_matches = difflib.get_close_matches(name, known, n=1)
    return (
        f"did you mean {close_matches[0]}?"
        if close_matches
        else f"valid choices: {', '.join(known) or 'none'}"
    )


def _format_syntax_error(problem: str, text: str, source: str) -> str:
    """Format a `tomllib` error message, adding the file, the line number, and the key that starts that line."""
    at = _AT_LINE.search(problem)
    if at is None:
        return f"{source}: invalid TOML: {problem}"
    lines = text.split("\n")
    number = int(at[1]) if at[1] else text.rstrip().count("\n") + 1
    key = _KEY.match(lines[number - 1])
    where = f"{source}:{number}: " + (f"{key[1]}: " if key is not None else "")
    reason = problem.removesuffix(at[0])
    if reason.startswith(_DUPLICATE_KEY_ERRORS):
        return f"{where}defined more than once in this file: {reason}"
    if at[3]:
        return f"{where}invalid TOML: {reason} at the end of the file. The file may be truncated."
    symbol = lines[number - 1][int(at[2]) - 1 : int(at[2])]
    # Show the character, because typographic quotes and spaces look like their ASCII equivalents.
    character_hint = "" if symbol.isascii() else f" at the character {symbol!a}"
    return f"{where}invalid TOML: {reason}{character_hint} (column {at[2]})"


@lru_cache(maxsize=1)
def _index_key_lines(text: str) -> tuple[dict[KeyPath, int], dict[KeyPath, int]]:
    """Find the line of a TOML file on which each key path, such as `a.b`, first appears.

    Return two mappings from key path to line number. The first contains the full path of each key and table header. The
    second also contains every prefix of those paths, such as `a` for `a.b`.
    """
    exact_lines: dict[KeyPath, int] = {}
    prefix_lines: dict[KeyPath, int] = {}
    for line, key_path in _iter_key_paths(text):
        exact_lines.setdefault(key_path, line)
        for end in range(1, len(key_path) + 1):
            # `a.b = 1` also serves as the location of `a`, and an inline table serves as the location of everything in
            # it.
            prefix_lines.setdefault(key_path[:end], line)
    return exact_lines, prefix_lines


def _iter_key_paths(text: str) -> Iterator[tuple[int, KeyPath]]:
    """Yield the line number and full path of each table header, and of each key that is not inside a value."""
    counts: dict[KeyPath, int] = {}
    table: KeyPath = ()
    for line, statement in _iter_statements(text):
        names = _parse_dotted_key(statement)
        if statement.lstrip().startswith("["):
            table = _insert_array_indices(names[:-1], counts) + names[-1:]
            if statement.lstrip().startswith("[["):
                counts[table] = counts.get(table, -1) + 1
                table = (*table, counts[table])
            yield line, table
        elif names:
            yield line, table + names


def _iter_statements(text: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and text of each statement in a TOML file, shortening `key = value` to `key = 0`."""
    line = 1
    begin = 0
    end = 0
    depth = 0
    for token in _TOKEN.finditer(text + "\n"):
        symbol = token[0]
        if symbol in ("[", "{"):
            depth += 1
        elif symbol in ("]", "}"):
            depth -= 1
        elif symbol == "=" and not depth and end <= begin:
            end = token.start()
        elif symbol == "\n" and not depth:
            yield line, f"{text[begin:end]} = 0" if end > begin else text[begin : token.start()]
            line += text.count("\n", begin, token.end())
            begin = end = token.end()


@lru_cache(maxsize=1_024)
def _parse_dotted_key(statement: str) -> KeyPath:
    """Split the key or table header of a TOML statement into its dotted parts, using `tomllib`.

    Return an empty tuple for a comment.
    """
    value: Any = tomllib.loads(statement)
    names: list[str] = []
    while value and isinstance(value, dict | list):
        if isinstance(value, list):
            value = cast("Sequence[Any]", value)[0]
            continue
        ((name, value),) = cast("dict[str, Any]", value).items()
        names.append(name)
    return tuple(names)


def _insert_array_indices(names: KeyPath, counts: dict[KeyPath, int]) -> KeyPath:
    """Add an index to a TOML key path after each name that refers to an array of tables.

    The index is that of the array's latest element. For example, after the second `[[members]]` header, `members.nodes`
    becomes `members[1].nodes`.
    """
    key: KeyPath = ()
    for name in names:
        key = (*key, name)
        if key in counts:
            key = (*key, counts[key])
    return key


@lru_cache
def get_toml_fields(schema: Any) -> Mapping[str, Field]:
    """Return the TOML keys of a dataclass or msgspec struct, or an empty mapping for any other type."""
    if not (isinstance(schema, type) and (is_dataclass(schema) or issubclass(schema, msgspec.Struct))):
        return {}
    schemas = get_type_hints(schema, include_extras=True)
    fields = signature(schema).parameters.values()
    return {field.name: Field(schemas[field.name], field.default is Parameter.empty) for field in fields}


def _format_value_error(exc: Exception, value: Any, description: str, choices: Sequence[Any]) -> str:
    """Format a message that says what is wrong with a value and what is expected, suggesting a close choice."""
    if isinstance(exc, DecodeError):
        return f"expected {description}: {exc}"
    if str(exc).removeprefix("not ") in description:
        return f"expected {description}"
    if not isinstance(exc, msgspec.ValidationError):
        # Errors from parsing an address already explain the expected format, so avoid repeating it.
        repeats = description in str(exc) or str(exc).rpartition("; expected ")[2] in description
        return str(exc) if repeats else f"{str(exc).removesuffix('.')}; expected {description}"
    close_matches = difflib.get_close_matches(
        str(value), [name for name in choices if isinstance(name, str)], n=1
    )
    shown = _POSSIBLE_PASSWORD.sub("...", repr(value))
    # Omit msgspec's message, because the regular expression in it doesn't help users.
    return f"expected {description}, got {shown:.{_DISPLAY_CHARS_MAX}}" + (
        f"; did you mean {close_matches[0]}?" if close_matches else ""
    )


def _iter_child_values(value: Any, schema: Any) -> Iterator[tuple[str | int, Any, Any]]:
    """Yield the name or index, the value, and the expected type of each element of a TOML table or array."""
    if get_origin(schema) is Annotated:
        schema = get_args(schema)[0]
    if get_origin(schema) in (Union, UnionType):
        for alternative in get_args(schema):
            yield from _iter_child_values(value, alternative)
    elif isinstance(value, dict):
        parts = cast("dict[str, Any]", value)
        yield from (
            (name, parts[name], field.value_type)
            for name, field in get_toml_fields(schema).items()
            if name in parts
        )
        if get_origin(schema) is dict:
            name_schema, part_schema = get_args(schema)
            for name, part in parts.items():
                yield name, name, name_schema
                yield name, part, part_schema
    elif isinstance(value, list) and get_origin(schema) is tuple:
        yield from ((i, part, get_args(schema)[0]) for i, part in enumerate(cast("Sequence[Any]", value)))
