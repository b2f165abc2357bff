"""Selects and confirms the versions that `comity release approve` and `decline` sign.

This applies when the policy sets `each_version`, which requires a separate approval for each version.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from comity.node.cli.terminal.errors import require_confirmation
from comity.node.cli.terminal.formatting import format_time_to_minute, shorten_id
from comity.node.cli.terminal.output import Console, print_table
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.cli.terminal.options import SigningOptions
    from comity.node.client.governance_responses import ReleaseEntry

LISTED_VERSIONS_MAX: Final = 20
"""The maximum number of versions that are listed before the prompt. More would scroll the first versions off the
screen.
"""


def select_versions(
    rows: Sequence[ReleaseEntry], version: str, to: str, partition: str | None, states: Sequence[str]
) -> list[ReleaseEntry]:
    """Select the asset versions to approve or decline for release, one for each partition and recipient.

    If several versions are eligible for the same partition and recipient, the newest is selected.

    Args:
        rows: The candidates. Each describes the release of one version of the asset to one recipient.
        version: A version ID prefix. If it isn't empty, only that version can be selected.
        states: The release states that make a version eligible, such as `waiting`.

    Raises:
        `ConfigError`: if no version matches, or if `version` is ambiguous.
    """
    matches: list[ReleaseEntry] = [
        {**row, "to": to or row["to"]}
        for row in sorted(rows, key=lambda row: row.get("generation", 0))
        if row.get("version", "").startswith(version)
        and partition in (None, row.get("partition"))
        and (to in ("", "*") or row["to"] in (to, "*"))
    ]
    # A version that has all of its approvals in this coalition may still be waiting for another coalition or for the
    # operator.
    actionable = (row for row in matches if "approved" in states or not row["record"])
    by_recipient = {(row.get("partition"), row["to"]): row for row in actionable if row["state"] in states}
    if version and len({row.get("version") for row in matches}) > 1:
        raise ConfigError(f"More than one version ID starts with {version}. Use a longer prefix.")
    if not by_recipient:
        explanation = (
            "No matching version is waiting on this node. Run `comity release list` on the node that writes"
            " the asset."
        )
        if matches:
            explanation = (
                f"{format_release_entry(matches[-1])} is {matches[-1]['state']}:"
                f" {describe_next_step(matches[-1])}"
            )
        raise ConfigError(f"Nothing was signed. {explanation.removesuffix('.')}.")
    # The first entry is used to test whether a signature has any effect, so put the one with the most missing approvals
    # first.
    return sorted(by_recipient.values(), key=lambda row: (-len(row["who"]), row.get("partition"), row["to"]))


def confirm_versions(at: SigningOptions, rows: Sequence[ReleaseEntry], question: str, *, yes: bool) -> None:
    """List the versions that are about to be approved or declined, and prompt for confirmation.

    In a noninteractive session, `yes` must be true.
    """
    if not at.as_json:
        out = Console()
        cells = [
            (format_release_entry(row), format_time_to_minute(row["at"]), row.get("rows", "-"), row["to"])
            for row in rows[:LISTED_VERSIONS_MAX]
        ]
        print_table(out, ("VERSION", "CREATED", "ROWS", "TO"), cells, "")
        out.print(f"and {len(rows) - LISTED_VERSIONS_MAX:,} more" if len(rows) > LISTED_VERSIONS_MAX else "")
    if not yes and not at.is_interactive:
        raise ConfigError(
            "Nothing was signed, because Comity cannot prompt for confirmation here. Specify the version"
            " with --version, or add --yes."
        )
    if not yes:
        require_confirmation(question)


def format_release_entry(row: ReleaseEntry) -> str:
    """Format what a release applies to: an asset name, plus a partition and version ID for a single version."""
    slot = "@".join(filter(None, (row["asset"] or "(asset unknown to this node)", row.get("partition"))))
    return f"{slot} {shorten_id(row['version'])}" if "version" in row else slot


def describe_next_step(row: ReleaseEntry) -> str:
    """Explain why a version that needs no more approvals hasn't been copied to a partner, and what to do next."""
    from comity.node.messages.copy_causes import describe_pending_copy, suggest_rematerialization

    reason = row.get("reason")
    if row["state"] == "waiting":
        return reason or ""
    if reason:
        return f"{reason.removesuffix('.')}. {suggest_rematerialization(row['asset'], row['state'])}"
    return describe_pending_copy(row["asset"], is_shared=row.get("shared", False))
