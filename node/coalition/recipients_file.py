"""Reads `recipients.toml`, which lists the outside parties that get files, and reports each mistake with its line."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Annotated, Any, Final

from comity.libraries.openpgp import has_encrypted_suffix, read_public_key, strip_encrypted_suffix
from comity.node.client.file_names import EXAMPLE_VALUES, SEQUENCE_MAX, can_collide, format_file_name
from comity.node.client.recipient_schemas import (
    FILE_BYTES_MAX,
    CsvOptions,
    Erasures,
    Feed,
    FeedList,
    RecipientEntry,
)
from comity.node.client.row_contract import CONTRACT_FIELDS
from comity.node.coalition.layout_table import LAYOUT_FIELD, read_layout
from comity.node.derived_state.list_settings import VALUE_PATTERNS, parse_setting_value
from comity.node.derived_state.locations import is_within, resolve_dots
from comity.node.messages.escaping import is_visible
from comity.node.node_dir.private_files import read_toml
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import has_member_prefix
from comity.protocol.serialization.toml_document import Field, KeyPath, TomlDocument, TomlFormat

_TEXT_CHARS_MAX: Final = 1_024
_KEY: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,63}")
_LOCATION: Final = re.compile(
    r"(?P<scheme>s3|gs|az|sftp)://(?:(?P<user>[^/:@]+)@)?"
    r"(?P<host>(?:[\w.-]+|\[[0-9a-fA-F:]+\])(?::\d{1,5})?)(?P<path>/[^?#*\[]*)?"
)
_CREDENTIAL: Final = re.compile(
    r"://[^/@]*:.*@|[?&][\w-]*(pass|pwd|secret|token|sig|key)[a-z]*=", re.IGNORECASE
)
"""Matches a password in a URL, or a secret in its query string. The path of a key file isn't a secret."""
_SUFFIXES: Final = (".csv", ".csv.gz", ".parquet")


def _parse_text(value: object) -> str:
    if not isinstance(value, str) or not 0 < len(value.strip()) <= _TEXT_CHARS_MAX or not is_visible(value):
        raise ValueError("not one line of text")
    return value.strip()


def _parse_day(value: object) -> str:
    day = date.fromisoformat(value) if isinstance(value, str) else value
    if type(day) is not date:
        raise ValueError("not a date")
    return day.isoformat()


def _parse_period(value: object) -> int:
    if not isinstance(value, str) or not re.fullmatch(VALUE_PATTERNS["max_age"], value):
        raise ValueError("not a period")
    return parse_setting_value(value)


def _parse_sequence(value: object) -> int:
    if type(value) is not int or not 0 < value <= SEQUENCE_MAX:
        raise ValueError("not a sequence number")
    return value


_Text = Annotated[
    str, TomlFormat("one line of text, without nonbreaking spaces or invisible characters", _parse_text)
]
_Flag = Annotated[bool, TomlFormat("true or false")]
_CSV: Final = {
    "separator": Field(Annotated[str, TomlFormat("one character")]),
    "encoding": Field(_Text),
    "decimal": Field(_Text),
    "header": Field(Annotated[int, TomlFormat("a line number")]),
    "units": Field(_Flag),
}
_LIST: Final = {
    "from": Field(_Text),
    "table": Field(_Text),
    "file": Field(_Text),
    "id": Field(_Text, required=True),
    "csv": Field(_CSV),
}
_FEED: Final = {
    "export": Field(_Text, required=True),
    "from": Field(_Text, required=True),
    "table": Field(_Text),
    "name": Field(_Text, required=True),
    "lists": Field(Annotated[dict[str, Any], TomlFormat("a table of lists")]),
    "csv": Field(_CSV),
    "source_asset": Field(_Text),
    "unrecorded": Field(_Flag),
    "allow_row_security": Field(_Flag),
    "allow_missing_columns": Field(_Flag),
    "allow_empty": Field(_Flag),
    **CONTRACT_FIELDS,
    "new_pseudonym_key": Field(_Text),
    "layout": LAYOUT_FIELD,
}
_ERASURES: Final = {
    **_LIST,
    "name": Field(_Text, required=True),
    "columns": Field(Annotated[dict[str, str], TomlFormat("a table with a column's name for each export")]),
}
_RECIPIENT: Final = {
    "name": Field(_Text, required=True),
    "contact": Field(_Text),
    "purpose": Field(_Text, required=True),
    "to": Field(_Text, required=True),
    "until": Field(Annotated[str, TomlFormat("a date, such as 2027-12-31", _parse_day)]),
    "expect_every": Field(Annotated[int, TomlFormat('a period, such as "26h" or "8d"', _parse_period)]),
    "encrypt_to": Field(_Text),
    "joins_with": Field(Annotated[list[str], TomlFormat("an array of other recipients' keys")]),
    "zip": Field(_Text),
    "manifest": Field(_Text),
    "direct_upload": Field(_Flag),
    "erasures": Field(Annotated[dict[str, Any], TomlFormat("a table")]),
    "first_sequence": Field(Annotated[int, TomlFormat("a positive whole number", _parse_sequence)]),
    "files": Field(
        Annotated[list[Any], TomlFormat("tables that each start with [[KEY.files]]")], required=True
    ),
}


def read_recipients(path: Path, purposes: Collection[str]) -> list[RecipientEntry]:
    """Read the file. A relative `to` is resolved from the project's directory, and a key from the file's directory.

    Raises:
        `ConfigError`: if the file has a mistake, or an entry's purpose isn't among `purposes`.
    """
    document = read_toml(path, FILE_BYTES_MAX)
    recipients = [_read_recipient(document, key, path.parent) for key in document.values]
    keys = list(document.values)
    list_sources: dict[str, tuple[FeedList, str]] = {}
    for position, recipient in enumerate(recipients):
        key = recipient.key
        if recipient.purpose not in purposes:
            raise document.build_unknown_value_error(
                (key, "purpose"), "purpose in the policy:", recipient.purpose, sorted(purposes)
            )
        for name in recipient.joins_with:
            if name not in keys:
                raise document.build_unknown_value_error((key, "joins_with"), "recipient", name, keys)
        for other in recipients[:position]:
            if is_within(recipient.to, other.to) or is_within(other.to, recipient.to):
                problem = f"overlaps the location of {other.key}; give each recipient its own directory"
                raise document.build_error((key, "to"), problem)
        _require_one_source_per_list(document, recipient, list_sources)
    return recipients


def _require_one_source_per_list(
    document: TomlDocument, recipient: RecipientEntry, seen: dict[str, tuple[FeedList, str]]
) -> None:
    """Refuse a list with two sources, because each import would replace the other one's people."""
    for index, feed in enumerate(recipient.files):
        for entry in feed.lists:
            is_file = entry.source.lower().endswith(_SUFFIXES)
            source = (replace(entry, database=""), "" if is_file else entry.database or feed.source)
            if seen.setdefault(entry.asset, source) != source:
                problem = "this list has another source or settings elsewhere in the file; use the same ones"
                raise document.build_error((recipient.key, "files", index, "lists", entry.asset), problem)


def _read_recipient(document: TomlDocument, key: str, folder: Path) -> RecipientEntry:
    if not _KEY.fullmatch(key):
        problem = "a recipient's key can contain only lowercase letters, digits, `_`, and `-`"
        raise document.build_error((key,), problem)
    values = document.read(_RECIPIENT, (key,), document.values[key])
    files = [
        _read_feed(document, (key, "files", index), table) for index, table in enumerate(values["files"])
    ]
    if not files:
        raise document.build_error((key, "files"), f"add a file, starting with [[{key}.files]]")
    for index, feed in enumerate(files):
        if any(feed.export == other.export for other in files[:index]):
            raise document.build_error((key, "files", index), "an earlier file has the same export")
    recipient = RecipientEntry(
        key,
        values["name"],
        values["purpose"],
        normalize_location(document, (key, "to"), values["to"], folder.parent),
        files,
        values.get("contact", ""),
        values.get("until", ""),
        values.get("expect_every", 0),
        joins_with=sorted(set(values.get("joins_with", ()))),
        zip=values.get("zip", ""),
        manifest=values.get("manifest", ""),
        first_sequence=values.get("first_sequence", 1),
        direct_upload=values.get("direct_upload", False),
        erasures=_read_erasures(document, (key, "erasures"), values["erasures"], files)
        if "erasures" in values
        else None,
    )
    _require_valid_names(document, recipient, is_encrypted="encrypt_to" in values)
    if recipient.direct_upload and not recipient.to.startswith("sftp://"):
        raise document.build_error((key, "direct_upload"), "this applies only to an SFTP server; remove it")
    if "first_sequence" in values and not recipient.has_sequence:
        raise document.build_error(
            (key, "first_sequence"), "no name contains {sequence}; add it, or remove this key"
        )
    if "encrypt_to" not in values:
        return recipient
    try:
        public_key = read_public_key(folder / values["encrypt_to"])
    except ConfigError as exc:
        raise document.build_error((key, "encrypt_to"), str(exc)) from None
    return replace(recipient, encrypt_to=public_key.text, key_details=public_key.details)


def _require_valid_names(document: TomlDocument, recipient: RecipientEntry, *, is_encrypted: bool) -> None:
    """Refuse a name that misstates how its file is packed, or that could replace another file of the recipient."""
    key = recipient.key
    files: dict[KeyPath, str] = {
        (key, "files", index, "name"): feed.name for index, feed in enumerate(recipient.files)
    }
    if recipient.erasures is not None:
        files[key, "erasures", "name"] = recipient.erasures.name
    uploads: dict[KeyPath, str] = {(key, "zip"): recipient.zip} if recipient.zip else files
    manifests: dict[KeyPath, str] = {(key, "manifest"): recipient.manifest} if recipient.manifest else {}

    for path, template in (files | uploads | manifests).items():
        try:
            name = format_file_name(template, EXAMPLE_VALUES).lower()
        except ConfigError as exc:
            raise document.build_error(path, str(exc)) from None
        problem = ""
        if resolve_dots(name) != f"/{name}" or name.endswith("/"):
            problem = "expected a file's name, without an empty, `.`, or `..` segment"
        elif path not in uploads:
            if name.endswith(".gz") or has_encrypted_suffix(name):
                problem = "this file isn't compressed or encrypted separately; remove its last suffix"
        elif has_encrypted_suffix(name) != is_encrypted:
            problem = "a name ends in .pgp, .gpg, or .asc if, and only if, the recipient has `encrypt_to`"
        elif strip_encrypted_suffix(name).endswith(".zip") != bool(recipient.zip):
            problem = "only the recipient's `zip` key names a ZIP file, and that name must end in .zip"
        if problem:
            raise document.build_error(path, problem)

    # The names within a ZIP file count too, because the recipient may unpack it next to the manifest.
    earlier: list[str] = []
    for path, template in (files | uploads | manifests).items():
        for other in earlier:
            if can_collide(template, other):
                raise document.build_error(path, f"this can be the same name as {other}; change one of them")
        earlier.append(template)


def _read_feed(document: TomlDocument, key: KeyPath, table: object) -> Feed:
    values: dict[str, Any] = document.read(_FEED, key, table)
    _require_own_asset(document, (*key, "export"), values["export"])
    _require_no_credential(document, (*key, "from"), values["from"])
    if ("table" in values) == values["from"].lower().endswith(_SUFFIXES):
        raise document.build_error(
            (*key, "from"), "expected a .csv or .parquet file, or a database with `table`"
        )
    if "csv" in values and not values["from"].lower().endswith((".csv", ".csv.gz")):
        problem = "`csv` describes a CSV source; to change the file that is written, use `layout`"
        raise document.build_error((*key, "csv"), problem)
    layout = read_layout(document, key, values.pop("layout", {}), strip_encrypted_suffix(values["name"]))
    lists: Mapping[str, Any] = values.pop("lists", {})
    imports = [_read_list(document, (*key, "lists", asset), lists[asset], values) for asset in sorted(lists)]
    source = values.pop("from")
    csv = CsvOptions(**values.pop("csv", {}))
    return Feed(source=source, lists=imports, csv=csv, layout=layout, **values)


def _read_list(document: TomlDocument, key: KeyPath, table: object, feed: Mapping[str, Any]) -> FeedList:
    asset = str(key[-1])
    _require_own_asset(document, key, asset)
    values: dict[str, Any] = document.read(_LIST, key, table)
    source = _read_list_source(document, key, asset, values, has_database="table" in feed or "from" in values)
    return replace(source, database=values.get("from", ""))


def _read_erasures(document: TomlDocument, key: KeyPath, table: object, files: list[Feed]) -> Erasures:
    values: dict[str, Any] = document.read(_ERASURES, key, table)
    database = values.get("from") or next((feed.source for feed in files if feed.table), "")
    source = _read_list_source(document, key, "", values, has_database=bool(database))
    read_layout(document, key, {}, strip_encrypted_suffix(values["name"]))
    columns: dict[str, str] = values.get("columns", {})
    return Erasures(source, values["name"], database if "table" in values else "", columns)


def _read_list_source(
    document: TomlDocument, key: KeyPath, asset: str, values: Mapping[str, Any], *, has_database: bool
) -> FeedList:
    if ("table" in values) == ("file" in values):
        raise document.build_error(key, "expected either `table` or `file`")
    if "table" in values and not has_database:
        raise document.build_error(key, "add the table's database to this list as `from`, or use `file`")
    if "from" in values and "file" in values:
        raise document.build_error((*key, "from"), "this applies only to a list in a `table`; remove it")
    if values.get("from", "").lower().endswith(_SUFFIXES):
        raise document.build_error((*key, "from"), "expected a database; put a list's file in `file`")
    _require_no_credential(document, (*key, "from"), values.get("from", ""))
    source = values.get("table") or values["file"]
    _require_no_credential(document, key, source)
    if ("file" in values) != source.lower().endswith(_SUFFIXES):
        raise document.build_error(
            key, "expected a .csv or .parquet file in `file`, or a table's name in `table`"
        )
    return FeedList(asset, source, values["id"], CsvOptions(**values.get("csv", {})))


def _require_own_asset(document: TomlDocument, key: KeyPath, name: str) -> None:
    if "*" in name or has_member_prefix(name):
        raise document.build_error(key, "expected one asset's name without a domain, such as exports/vendor")


def _require_no_credential(document: TomlDocument, key: KeyPath, url: str) -> None:
    if _CREDENTIAL.search(url):
        problem = "remove the credential, and give it to the job in a variable such as PGPASSWORD"
        raise document.build_error(key, problem)


def normalize_location(document: TomlDocument, key: KeyPath, text: str, project: Path) -> str:
    """Spell a directory as `comity export` displays the files in it."""
    _require_no_credential(document, key, text)
    if text.lower().endswith(_SUFFIXES):
        raise document.build_error(key, "expected a directory; put the file's name in `name` under `files`")
    if "://" not in text:
        return os.path.realpath(project / os.path.expanduser(text)).rstrip("/") + "/"  # noqa: PTH111  # never raises
    parts = _LOCATION.fullmatch(text)
    if parts is None or (parts["scheme"] in ("sftp", "az") and not parts["user"]):
        problem = (
            "expected a directory: a path, sftp://USER@HOST/PATH/, s3://BUCKET/PATH/, s3://BUCKET@ENDPOINT/PATH/,"
            " gs://BUCKET/PATH/, or az://CONTAINER@ACCOUNT/PATH/"
        )
        raise document.build_error(key, problem)
    host = parts["host"].lower().removesuffix(":22") if parts["scheme"] == "sftp" else parts["host"]
    authority = f"{parts['user']}@{host}" if parts["user"] else host
    return resolve_dots(f"{parts['scheme']}://{authority}{parts['path'] or ''}/")
