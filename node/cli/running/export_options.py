"""Declares the arguments and options of `comity export`, with their help."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

import typer

from comity.node.cli.terminal.options import (
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
)

_FROM_HELP: Final = (
    "A .csv or .parquet file (path or URL), or, with --table, a postgresql:// or snowflake:// URL or a"
    " DuckDB file. Snowflake is experimental."
)
_TO_HELP: Final = (
    "A file's path, or its s3://, gs://, az://, or sftp:// URL. The file is delimited text, unless its name ends in"
    " .parquet. A name that ends in .gz is compressed."
)
_LAYOUT_HELP: Final = (
    "A setting of the file to write, such as separator='|' or quoting=all. Can be repeated. See"
    " docs/recipients-reference.md#file-layouts."
)
_COLUMN_HELP: Final = "A column of the file, and its name in the header. Pass it for every column, in order."
_BUNDLE_HELP: Final = "Write a bundle for the recipient. It reveals your policy and upstream asset names."
_WAIT_HELP: Final = "Maximum time to wait for an approval, or for partners to respond."
_LIST_HELP: Final = (
    "Import a filter list, such as opt-outs, before the export. SOURCE is a file, or a table in the --from database."
    " Can be repeated."
)
_ID_COLUMN_HELP: Final = "The column that contains a list's IDs. Pass it once, or once for each --list."
_LIST_CSV_HELP: Final = "Like --{}, for CSV lists. Pass it once, once for each --list, or as ASSET=VALUE."
_ROW_SECURITY_HELP: Final = (
    "Export the rows that the login can see, although row-level security applies to --table."
)
_DIRECT_UPLOAD_HELP: Final = (
    "Write the final name directly on an SFTP server, without a temporary name and a rename. Use it if the server"
    " collects each upload or forbids renames. A failed upload can leave a partial file."
)
_RECIPIENT_HELP: Final = "Send the files of a recipient that recipients.toml has published. Can be repeated."
_DATE_HELP: Final = (
    "The date in the recipients' file names. It doesn't select rows. Defaults to today, in UTC."
)

Asset = Annotated[str, declare_argument("ASSET", "The export's name in the policy, such as exports/vendor.")]
Source = Annotated[str, declare_option("SOURCE", _FROM_HELP, "--from")]
Destination = Annotated[str, declare_option("FILE", _TO_HELP, "--to")]

Recipients = Annotated[list[str] | None, declare_option("KEY", _RECIPIENT_HELP, "--recipient")]
AllRecipients = Annotated[bool, declare_flag("--all", "Send the files of all published recipients.")]
Missing = Annotated[
    bool, declare_flag("--missing", "Skip each recipient that has all of its files for the date.")
]
Day = Annotated[str, declare_option("YYYY-MM-DD", _DATE_HELP, "--date")]
Yes = Annotated[bool, declare_flag("--yes", "Use a --date that is in the future, or before a delivered one.")]
DryRun = Annotated[
    bool, declare_flag("--dry-run", "Show the columns, row counts, and changes, and send nothing.")
]

Table = Annotated[str, declare_option("NAME", "The table to read from the database, as written in SQL.")]
Lists = Annotated[list[str] | None, declare_option("ASSET=SOURCE", _LIST_HELP, "--list")]
IdColumns = Annotated[list[str] | None, declare_option("NAME", _ID_COLUMN_HELP)]
Bundle = Annotated[Path | None, declare_option("FILE", _BUNDLE_HELP)]
SourceAsset = Annotated[str, declare_option("ASSET", "Require the source to match this asset's record.")]
Unrecorded = Annotated[
    bool,
    declare_flag("--unrecorded", "Ignore the records of a similar location, or of the tables behind a view."),
]
AllowRowSecurity = Annotated[bool, declare_flag("--allow-row-security", _ROW_SECURITY_HELP)]
AllowMissingColumns = Annotated[
    bool,
    declare_flag("--allow-missing-columns", "Send the file even if the source lacks allowlisted columns."),
]
AllowEmpty = Annotated[
    bool, declare_flag("--allow-empty", "Send a file without rows even if the last delivery had rows.")
]
DirectUpload = Annotated[bool, declare_flag("--direct-upload", _DIRECT_UPLOAD_HELP)]

Layout = Annotated[list[str] | None, declare_option("KEY=VALUE", _LAYOUT_HELP, "--layout")]
Columns = Annotated[list[str] | None, declare_option("COLUMN[=NAME]", _COLUMN_HELP, "--column")]

Separator = Annotated[str, declare_option("CHAR", "A CSV source's delimiter. Detected by default.")]
Encoding = Annotated[str, declare_option("NAME", "A CSV source's encoding, if it is not UTF-8.")]
Header = Annotated[
    int,
    typer.Option(
        min=0,
        max=1_000,
        metavar="LINE",
        show_default=False,
        help="The line number of a CSV source's header. Detected by default.",
    ),
]
Decimal = Annotated[str, declare_option("CHAR", "A CSV source's decimal separator. Detected by default.")]
Units = Annotated[
    bool | None, declare_flag("--units/--no-units", "Whether a row of units follows a CSV source's header.")
]
ListSeparators = Annotated[list[str] | None, declare_option("CHAR", _LIST_CSV_HELP.format("separator"))]
ListEncodings = Annotated[list[str] | None, declare_option("NAME", _LIST_CSV_HELP.format("encoding"))]
ListHeaders = Annotated[list[str] | None, declare_option("LINE", _LIST_CSV_HELP.format("header"))]
ListDecimals = Annotated[list[str] | None, declare_option("CHAR", _LIST_CSV_HELP.format("decimal"))]
ListUnits = Annotated[list[str] | None, declare_option("true|false", _LIST_CSV_HELP.format("units"))]

Purpose = Annotated[
    str,
    declare_option(
        "NAME", "Purpose of the export. Defaults to the recipient's, or else to the node's setting."
    ),
]
Wait = Annotated[int, declare_number_option(0, 3_600, _WAIT_HELP, metavar="SECONDS")]
