"""Requires a recipient's files to be encrypted to its published key, and warns before that key expires.

The node never sees a file's bytes, and doesn't run `gpg`. It compares the key that the job reports with the entry's.

Spec: docs/spec/execution.md section 12.4.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from comity.libraries.openpgp import has_encrypted_suffix
from comity.node.client.delivery_schemas import ExportRoute
from comity.node.client.expiry_schemas import HealthProblem
from comity.node.client.problems import RequestRefusedError
from comity.node.client.recipient_schemas import RECIPIENTS_FILE, RecipientEntry
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.recipients import find_recipient_at, list_recipients
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.bodies.deliveries import FINGERPRINT_PATTERN
from comity.protocol.serialization.toml_values import format_utc_timestamp

KEY_WARNING_S: Final = 30 * 86_400
"""How long before a recipient's key expires the node warns, because the recipient has to supply the new key."""
_REPLACE_KEY: Final = (
    "Ask the recipient for its current public key, and replace the file that `encrypt_to` specifies in"
    f" comity/{RECIPIENTS_FILE}."
)


def require_published_key(core: CoalitionCore, route: ExportRoute) -> None:
    """Refuse a file whose encryption doesn't match its recipient's entry or its name, or whose key has expired."""
    recipient = find_recipient_at(core, route.destination)
    if recipient is not None:
        _require_key_of_entry(recipient.entry, route)

    # A name must not misstate whether the file is encrypted.
    if route.key is None:
        if has_encrypted_suffix(route.destination):
            message = f"{route.destination} has the name of an encrypted file, but the export has no key."
            hint = "Pass the recipient's public key with `--encrypt-to KEY_FILE`, or remove the name's last suffix."
            raise RequestRefusedError("destination_not_allowed", message, 409, hint)
        return
    if not has_encrypted_suffix(route.destination):
        message = f"The file will be encrypted, but {route.destination} has the name of an unencrypted file."
        hint = "Add .pgp or .gpg to the name, or .asc for ASCII armor."
        raise RequestRefusedError("destination_not_allowed", message, 409, hint)

    # The key must be one that a delivery can state, and must still be valid by the node's clock.
    if not re.match(FINGERPRINT_PATTERN, route.key.fingerprint):
        raise RequestRefusedError("form_invalid", "The OpenPGP key's fingerprint is malformed.", 422)
    if problem := route.key.describe_expiry(core.clock.now()):
        hint = "Ask the recipient for its current public key."
        if recipient is not None:
            hint = f"{_REPLACE_KEY} Then run `comity policy publish`."
        raise RequestRefusedError("export_not_sendable", problem, 409, hint)


def _require_key_of_entry(entry: RecipientEntry, route: ExportRoute) -> None:
    hint = f"Run `comity export --recipient {quote_for_shell(entry.key)}`, which uses the published entry."
    if not entry.encrypt_to:
        if route.key is None:
            return
        message = f"The recipient {entry.key} has no published OpenPGP key, so its files can't be encrypted."
        hint = f"Set `encrypt_to` in comity/{RECIPIENTS_FILE}, and run `comity policy publish`."
    elif entry.key_details is None:
        message = f"The OpenPGP key of the recipient {entry.key} was published without its fingerprint."
        hint = "Run `comity policy publish`."
    elif route.key == entry.key_details:
        return
    else:
        actual = (
            "isn't encrypted" if route.key is None else "has another key, or another revision of that key"
        )
        message = (
            f"The recipient {entry.key} gets only files that are encrypted to its published key,"
            f" {entry.key_details.fingerprint}, and this file {actual}."
        )
    raise RequestRefusedError("destination_not_allowed", message, 409, hint)


def iter_key_problems(core: CoalitionCore) -> Iterator[HealthProblem]:
    """Yield a problem for each recipient whose key has expired, or expires soon and before its deliveries end."""
    now = core.clock.now()
    for recipient in list_recipients(core):
        entry = recipient.entry
        key = entry.key_details
        if key is None or not key.expires_at or recipient.state in ("ended", "removed"):
            continue
        expiry = format_utc_timestamp(key.expires_at)
        outlasts_deliveries = bool(entry.until) and expiry.partition("T")[0] > entry.until
        if outlasts_deliveries or key.expires_at - now > KEY_WARNING_S:
            continue
        problem = key.describe_expiry(now) or f"The OpenPGP key {key.fingerprint} expires at {expiry}."
        yield {
            "check": "recipient_keys",
            "verdict": "warning",
            "about": entry.key,
            "sentence": f"{problem} After that time, {entry.key} gets no files. {_REPLACE_KEY}",
            "command": "comity policy publish",
        }
