"""Finds and prints the existing asset versions and copies that would not comply with a new policy.

The `comity policy` commands also use this module to ask the node which assets it has seen.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import Console
from comity.protocol.errors import ConfigError
from comity.protocol.limits import INT_MAX

if TYPE_CHECKING:
    from comity.node.client.governance_schemas import DraftPolicies
    from comity.node.signing.context import SigningContext


def fetch_known_assets(at: CommonOptions) -> set[str]:
    """Return the assets from the node's recent intents and audit mode runs, or an empty set if it doesn't respond."""
    from comity.node.client import NodeError
    from comity.node.client.list_filters import LIMIT_MAX, ListFilter

    try:
        client = at.load_signing_context().create_reader_client()
        intents = client.get_list_page("intents", ListFilter(limit=LIMIT_MAX)).rows
        audit_mode_report = client.get_audit_mode_report()
    except (NodeError, ConfigError):
        return set()
    return {
        *(output["asset"] for row in intents for output in row["assets"]),
        *(observation["asset"] for observation in audit_mode_report["observations"]),
        *audit_mode_report["ungoverned"],
    }


def find_outdated_assets(signing: SigningContext, draft: DraftPolicies) -> list[dict[str, Any]] | None:
    """Return this organization's existing assets that a draft policy wouldn't allow in their current form.

    Return `None` if the node can't be queried.
    """
    from comity.node.client import NodeError
    from comity.node.client.governance_schemas import DecisionTrialRequest

    # No decision is this recent, so the node doesn't re-evaluate any decisions.
    request = DecisionTrialRequest(draft, since=INT_MAX)
    try:
        return [
            asdict(asset) for asset in signing.create_reader_client().reevaluate_decisions(request).outdated
        ]
    except (NodeError, ConfigError):
        return None


def print_outdated_assets(
    out: Console,
    outdated: Sequence[dict[str, Any]] | None,
    epoch: int,
    *,
    has_partners: bool,
    is_active: bool = False,
) -> None:
    """Print the existing assets that won't comply with the new rules, and how to fix each asset."""
    withholding = "the new rules withhold or change" if is_active else "this draft withholds"
    timing = "" if is_active else f" once epoch {epoch} is active"
    if outdated is None:
        out.print(
            f"The node is not responding, so existing assets were not checked for columns that {withholding}."
        )
        return
    for asset in outdated:
        if asset["columns"]:
            subject = "columns that may come from those" if asset.get("partner") else "columns"
            out.print(
                f"{asset['asset']} contains {subject} that {withholding}: {', '.join(asset['columns'])}"
            )
            copies = (
                " Until then, any copies that partners have also contain these columns."
                if has_partners
                else ""
            )
            if partner := asset.get("partner"):
                out.print(
                    f"  Ask {partner} to rematerialize the asset after you have rematerialized its sources."
                )
            else:
                out.print(f"  Rematerialize the asset{timing}.{copies}")
        if asset["members"]:
            out.print(
                f"{asset['asset']} was copied to {', '.join(asset['members'])}, which this draft does not"
                " allow."
            )
            out.print(f"  Remove the copy{timing}.")
    if outdated:
        out.print("Afterward, run `comity node doctor` to list any remaining tasks.")
