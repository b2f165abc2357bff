"""Declares and parses the options of `comity export` for encryption, and for the checks of its rows and types."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

from comity.node.cli.terminal.options import declare_flag, declare_number_option, declare_option
from comity.protocol.errors import ConfigError
from comity.protocol.limits import INT_MAX

_SHRINK_HELP: Final = (
    "Refuse the file if it has lost more than this share of the last delivery's rows, such as 10%. With --recipient, it"
    " replaces the feeds' limit for this run."
)

EncryptTo = Annotated[
    Path | None, declare_option("KEY_FILE", "Encrypt the file to this OpenPGP public key. Needs gpg.")
]
MinRows = Annotated[
    int, declare_number_option(0, INT_MAX, "Refuse the file if it has fewer rows.", metavar="ROWS")
]
MaxShrink = Annotated[str, declare_option("PERCENT", _SHRINK_HELP)]
AcceptTypes = Annotated[
    bool, declare_flag("--accept-types", "Send a column whose new type changes its format in the layout.")
]


def read_key_text(path: Path | None) -> str:
    """Return the key of `--encrypt-to` in ASCII armor, or an empty string without that option."""
    from comity.libraries.openpgp import read_public_key

    return "" if path is None else read_public_key(path).text


def parse_max_shrink(text: str) -> int | None:
    from comity.node.client.row_contract import parse_percentage

    try:
        return parse_percentage(text) if text else None
    except ValueError:
        raise ConfigError(
            f"--max-shrink must be a whole percentage, such as 10%, and not {text!r}."
        ) from None
