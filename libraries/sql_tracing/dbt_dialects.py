"""Lists the dbt adapters on which Comity can restrict models, with the SQL and column types that vary between them.

To add a warehouse, add an entry to `DIALECTS`. Its key is dbt's adapter type, which must also be a sqlglot dialect,
because sqlglot supplies the quoting and the type names. `steps/dbt/self_test.py` tries each entry on the user's
warehouse before Comity relies on it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final, Literal, TypeAlias

ColumnKind: TypeAlias = Literal[
    "text", "integer", "decimal", "float", "boolean", "date", "timestamp", "timestamptz",
    "binary", "scalar", "array", "nested", "unlisted",
]  # fmt: skip
"""A category of column types. `scalar` covers the remaining types without text, such as intervals. `array` is a list of
values without fields, and `nested` types have named fields at some level.
"""
NUMBER_KINDS: Final[tuple[ColumnKind, ...]] = ("integer", "decimal", "float")
DATE_KINDS: Final[tuple[ColumnKind, ...]] = ("date", "timestamp", "timestamptz")

_KIND_PATTERNS: Final[dict[ColumnKind, str]] = {
    "text": r"text|(fixed)?string( collate .*)?|n?(var|bp)?char|character( varying)?|enum\d*|uuid|void|nothing|unknown",
    "integer": r"u?(tiny|small|big|huge)?int(eger|\d+)?",
    "decimal": r"decimal\d*|(big)?numeric|number",
    "float": r"float\d*|real|double( precision)?",
    "boolean": r"bool(ean)?",
    "date": r"date(32)?",
    "timestamp": r"datetime|timestamp(_ntz|_[mn]?s| without time zone)?",
    "timestamptz": r"timestamp(_?l?tz| with time zone)",
    "binary": r"(var)?binary|bytes|bytea|blob|varbyte",
    "scalar": r"time(64|tz| with(out)? time zone)?|interval.*|geo(graphy|metry)(hex)?|ip(v4|v6|address)|vector|range",
    # An array whose item type is unknown may contain fields.
    "nested": r"(struct|record|row|tuple|nested|map|object|variant|dynamic|jsonb?|super|array)\b.*",
}
"""The pattern for each kind's type names, in lowercase and without parameters."""
_WRAPPED_TYPE: Final = re.compile(r"(nullable|lowcardinality|array)[(<](.*)[)>]", re.DOTALL)


@dataclass(frozen=True, slots=True)
class DbtDialect:
    """The SQL templates and capabilities of one dbt adapter. In a template, `{0}` is a value."""

    to_utc: str = "({0} at time zone 'UTC')"
    """Converts a timestamp with a time zone to a value whose year and month are those in UTC."""
    prefix: str = "substring({0}, 1, {1})"
    """Returns the first `{1}` Unicode code points of a string."""
    remainder: str = "mod({0}, {1})"
    """Returns the remainder of dividing a whole number, whose type may be decimal, by `{1}`, with the sign of `{0}`."""
    to_text: str = ""
    """Converts a value to a string, if a cast is unsuitable."""
    parse_timestamptz: str = ""
    """Parses a timestamp with a UTC offset, if a cast is unsuitable."""
    whole_decimal_type: str = ""
    """The type of a rounded or masked decimal, if the type name that the driver reports may be too narrow."""
    timestamptz_types: str = ""
    """A pattern for additional type names that have a time zone."""
    non_nullable_types: str = ""
    """A pattern for the type names that can't store a null."""
    key_settings: tuple[str, ...] = ()
    """The model settings that list columns by which the warehouse merges rows, even in a rebuilt table."""
    has_secure_views: bool = False
    """Whether the model setting `secure` keeps a view's filtered rows out of its readers' error messages."""
    can_upload: bool = False
    """Whether Comity can send the results of Python functions without putting them in a statement."""
    is_metered: bool = True
    """Whether queries may cost money, so that Comity scans only exports and restricted models."""

    # The remaining templates are used only for warehouses that have no adapter in `steps/engines/adapters/`.
    describe: str = ""
    """A statement that returns the name and type of each column of the query `{0}`, if the driver doesn't."""
    matches: str = "regexp_like({0}, {1})"
    """Tests whether any part of a string matches the regular expression `{1}`."""
    exact_text: str = "{0}"
    """Distinguishes strings that a collation would treat as equal."""
    to_json: str = "json_format(cast({0} as json))"
    decode_utf8: str = "from_utf8({0})"

    def classify_type(self, type_name: str) -> ColumnKind:
        """Return the kind of a column type, or `unlisted` if Comity doesn't recognize the type."""
        type_name = type_name.strip().lower()
        if wrapped := _WRAPPED_TYPE.fullmatch(type_name):
            inner = self.classify_type(wrapped[2])
            return "array" if wrapped[1] == "array" and inner not in ("nested", "unlisted") else inner
        if re.fullmatch(r"number(\(\d+, ?0\))?", type_name):
            return "integer"
        name = re.sub(r"(?s)\(.*\)", "", type_name)
        if name and re.fullmatch(self.timestamptz_types, name):
            return "timestamptz"
        for kind, pattern in _KIND_PATTERNS.items():
            if re.fullmatch(pattern, name, re.DOTALL):
                return kind
        return "unlisted"


_SPARK: Final = DbtDialect(
    # Spark's time zone functions depend on the session's time zone.
    to_utc="date_add(date '1970-01-01', cast(floor(unix_seconds({0}) / 86400) as int))",
    timestamptz_types="timestamp",
    describe="describe query {0}",
)
DIALECTS: Final = {
    "duckdb": DbtDialect(can_upload=True, is_metered=False),
    "postgres": DbtDialect(can_upload=True, is_metered=False),
    "snowflake": DbtDialect(to_utc="convert_timezone('UTC', {0})", has_secure_views=True, can_upload=True),
    "bigquery": DbtDialect(
        to_utc="date({0}, 'UTC')",
        timestamptz_types="timestamp",
        non_nullable_types="array",
        matches="regexp_contains(collate({0}, ''), {1})",
        exact_text="md5({0})",
        to_json="to_json_string({0})",
        decode_utf8="safe_convert_bytes_to_string({0})",
    ),
    "trino": DbtDialect(),
    "athena": DbtDialect(),
    "clickhouse": DbtDialect(
        to_utc="toTimeZone({0}, 'UTC')",
        # `mod` ignores the scale of a decimal.
        remainder="mod(toInt256({0}), {1})",
        prefix="substringUTF8({0}, 1, {1})",
        # Unlike a cast, `toString` preserves whether a column is nullable, which dbt contracts compare.
        to_text="toValidUTF8(toString({0}))",
        parse_timestamptz="parseDateTimeBestEffort({0}, 'America/New_York')",
        timestamptz_types="datetime(64)?",
        non_nullable_types="array|tuple|map|nested",
        key_settings=("order_by", "primary_key", "partition_by", "engine", "ttl"),
        describe="describe ({0})",
        matches="match({0}, {1})",
        to_json="toValidUTF8(toJSONString({0}))",
    ),
    "spark": replace(_SPARK, is_metered=False),
    "databricks": _SPARK,
    "redshift": DbtDialect(
        # `mod` rejects most combinations of different types.
        remainder="mod(cast({0} as decimal(38, 0)), cast({1} as decimal(38, 0)))",
        # The driver reports every decimal as `NUMERIC`, which has only 18 digits in a cast.
        whole_decimal_type="decimal(38, 0)",
        matches="({0} ~ {1})",
        exact_text="md5({0})",
        to_json="json_serialize({0})",
        # `from_varbyte` fails on bytes that aren't UTF-8.
        decode_utf8="",
    ),
}
LOCAL_ADAPTERS: Final = ("duckdb", "postgres")
"""The adapters with which Comity can also modify an existing table in a transaction, and load a table's rows."""
