"""`comity policy publish` without policy files as arguments: check, show, ask, and put in force or propose."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec

from comity.node.cli.membership.coalition_output import print_coalition_warnings, print_draft_changes
from comity.node.cli.membership.coalition_proposals import DAYS, submit_draft
from comity.node.cli.membership.draft_consequences import describe_newly_shared_assets
from comity.node.cli.rules.policy_outdated_assets import (
    fetch_known_assets,
    find_outdated_assets,
    print_outdated_assets,
)
from comity.node.cli.terminal.errors import require_confirmation
from comity.node.cli.terminal.last_step import fetch_latest_lineage, rebuild_step_request
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, print_output, show_lines
from comity.node.cli.terminal.progress import show_progress
from comity.node.client import NodeError
from comity.node.client.governance_schemas import DraftPolicies
from comity.node.client.local_node import POLICY_FILE, find_local_node_for_code
from comity.node.clock import DAY_S
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile, write_coalition_file
from comity.node.coalition.epoch_signing import sign_draft
from comity.node.coalition.epoch_view import get_epoch_policies, get_epoch_taxonomy, list_draft_changes
from comity.node.coalition.governance_files import (
    NamedPolicy,
    PolicySource,
    encode_draft_policies,
    lint_policies,
    read_policies,
    read_taxonomy,
)
from comity.node.coalition.initial_policy import TAXONOMY_FILE
from comity.node.coalition.memberships import list_active_memberships
from comity.node.coalition.name_warnings import check_policy_names, find_misspelled_patterns
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.coalition.policy_mistakes import AssetForecast, check_entry_settings, require_known_classes
from comity.node.coalition.protections import PolicyComparison, build_example_asset_ids
from comity.node.coalition.shadowed_exports import find_shadowed_exports
from comity.node.coalition.signed_successors import record_new_draft
from comity.node.maintenance.joining import join_coalition
from comity.node.signing.context import SigningContext, now
from comity.node.signing.known_names import load_known_members
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import unescape_column_name

FORESEEN_MAX: Final = 20
"""Assets of one entry whose next permit is foreseen."""


@dataclass(frozen=True, slots=True)
class ProtectionChange:
    """The protections that an asset, or the other assets of a pattern, gain and lose."""

    asset: str
    gained: list[str]
    lost: list[str]

    def describe_loss(self) -> str:
        return (
            f"{self.asset} will lose a protection: Comity will no longer"
            f" {', and will no longer '.join(self.lost)}"
        )


def publish_project_policy(
    at: SigningOptions, named: Sequence[Path], taxonomy_file: Path | None, *, yes: bool
) -> None:
    at = with_default_coalition(at)
    hand = at.load_signing_context()
    held = hand.read_coalition_file()
    files, doubts = (named, list[str]()) if named else find_project_policy_files(hand, held)
    if not (named or taxonomy_file or doubts) and files[0].with_name(TAXONOMY_FILE).exists():
        taxonomy_file = files[0].with_name(TAXONOMY_FILE)
    with show_progress("checking the rules", as_json=at.as_json):
        sources, before = read_policies(files), get_epoch_policies(held, held.epochs[-1])
        classes = read_taxonomy(taxonomy_file) if taxonomy_file else None
        replaced = {source.name for source in sources}
        staying = [NamedPolicy(name, policy) for name, policy in before.items() if name not in replaced]
        policies, assets = [*sources, *staying], fetch_known_assets(at)
        form, effects = encode_draft_policies(policies, classes), list[ProtectionChange]()
        for source in sources:
            require_known_classes(
                source, [other.policy for other in policies if other is not source], before.values()
            )
            doubts += check_entry_settings(
                source, cache(partial(_predict_permits, hand, form, source.policy, assets))
            )
            effects += _iter_protection_changes(before.get(source.name), source, assets, held.current_members)
            if source.name in before:
                doubts += (
                    f"The rule {rule} may permit steps or columns that {source.name} currently refuses"
                    for rule in PolicyComparison(
                        before[source.name], source.policy
                    ).find_widened_permit_rules()
                )
        author = hand.load_organization_identity(at.organization_key, held.coalition)
        draft = draft_next_epoch(held, author, now(), taxonomy=classes, policies=policies)
    changes, epoch = list_draft_changes(draft), len(held.epochs)
    value: dict[str, Any] = {
        "coalition": held.name,
        "policies": [policy.name for policy in policies],
        "changes": changes,
        "assets": list(map(asdict, effects)),
        "warnings": [shadowed for source in sources for shadowed in find_shadowed_exports(source, assets)],
        "outdated": [],
        "in_force": True,
        "missing": [],
    }
    if not changes:
        value["epoch"] = epoch - 1
        if not at.as_json:
            print_coalition_warnings(Console(), value["warnings"])
        show_lines(value, at.as_json, "These rules are already active.")
        return
    doubts += describe_newly_shared_assets(hand, draft)
    doubts += (change.describe_loss() for change in effects if change.lost)
    members, taxonomy = (
        load_known_members(hand.home.path, (), at.coalition),
        get_epoch_taxonomy(held, held.epochs[-1]),
    )
    value["warnings"] += [
        *check_policy_names(files, taxonomy_file, members, taxonomy),
        *find_misspelled_patterns(files, assets),
        *lint_policies(sources, classes or taxonomy, draft.draft),
    ]
    value |= {"epoch": epoch, "outdated": find_outdated_assets(hand, form)}
    if not at.as_json:
        _print_policy_changes(Console(), value, effects, [policy.name for policy in staying])
    _confirm_despite_warnings(at, doubts, yes=yes)
    value |= _activate_or_propose(hand, draft, sign_draft(draft, author, read_card(hand.home.card), now()))
    print_output(
        value,
        at.as_json,
        lambda out: _print_publish_result(out, value, has_partners=len(held.current_members) > 1),
    )


def _list_single_member_coalitions(hand: SigningContext) -> list[str]:
    return [
        member.belonging.coalition
        for member in list_active_memberships(hand.home)
        if len(member.file.current_members) == 1
    ]


def with_default_coalition(at: SigningOptions) -> SigningOptions:
    """The options, with the organization's own coalition unless another is named."""
    if at.coalition:
        return at
    own = _list_single_member_coalitions(at.load_signing_context())
    if len(own) != 1:
        at.load_signing_context().read_config()
        raise ConfigError(
            "This node does not have exactly one coalition of its own. Specify a coalition with --coalition"
            " NAME."
        )
    return replace(at, coalition=own[0])


def find_project_policy_files(hand: SigningContext, held: CoalitionFile) -> tuple[list[Path], list[str]]:
    """The project's policy for a coalition, and a doubt if partners would get the organization's own rules."""
    folder = Path(os.path.relpath(find_local_node_for_code(Path()).rules_dir))
    # A partner may have chosen the coalition's name, so it is no part of a path.
    if of_coalition := [path for path in folder.glob(f"*/{POLICY_FILE}") if path.parent.name == held.name]:
        return of_coalition, []
    path = folder / POLICY_FILE
    if not path.is_file():
        raise ConfigError(
            f"{path} was not found. Run the command from your project directory, or specify a file with"
            " --policy."
        )
    if len(held.current_members) > 1 and _list_single_member_coalitions(hand):
        cure = (
            "Get this coalition's policy from its author, and either save it as"
            f" {folder}/{held.name}/{POLICY_FILE} or pass it with --policy"
        )
        return [path], [
            (f"Your partners would receive {path}, which may be your organization's internal policy. {cure}")
        ]
    return [path], []


def _predict_permits(
    hand: SigningContext, draft: DraftPolicies, policy: Policy, assets: Collection[str], entry: AssetRule
) -> list[AssetForecast]:
    """The own assets of an entry that have a version, each judged with the inputs of that version."""
    own, forecasts = f"{hand.read_config().member}/", list[AssetForecast]()
    names = sorted(asset for asset in assets if asset.startswith(own) and policy.find_entry(asset) == entry)
    for asset in names[:FORESEEN_MAX]:
        with suppress(NodeError):
            if versions := fetch_latest_lineage(hand.create_reader_client(), asset):
                answer = hand.create_reader_client().explain_with_draft(
                    draft, rebuild_step_request(asset.removeprefix(own), versions)
                )
                newest = versions[0]
                read = [newest, *(other for other in versions if other["actuation"] in newest["inputs"])]
                columns = [unescape_column_name(name) for version in read for name in version["columns"]]
                permits = [*answer.outputs, *(permitted for lifted in answer.lifted for permitted in lifted)]
                written = [unescape_column_name(name) for name in newest["columns"]]
                if permits:
                    forecasts.append(AssetForecast(asset, columns, permits[0], written))
    return forecasts


def _iter_protection_changes(
    before: Policy | None, source: PolicySource, assets: Collection[str], members: Collection[str]
) -> Iterator[ProtectionChange]:
    after = source.policy
    before = before or msgspec.structs.replace(after, assets=(), releases=())
    comparison = PolicyComparison(before, after)
    examples = {asset: [asset] for asset in sorted(assets)}
    for pattern in (entry.pattern for entry in (*after.assets, *before.assets)):
        unknown = [
            asset
            for member in members
            for asset in build_example_asset_ids(pattern, member)
            if asset not in assets
        ]
        examples.setdefault(pattern, unknown)
    for name, alike in examples.items():
        gained, lost = (
            list(dict.fromkeys(phrase for asset in alike for phrase in compare(asset)))
            for compare in (comparison.list_added_or_changed_protections, comparison.list_lost_protections)
        )
        if gained or lost:
            yield ProtectionChange(name, gained, lost)


def _confirm_despite_warnings(at: SigningOptions, doubts: Sequence[str], *, yes: bool) -> None:
    if not doubts:
        return
    if not yes and not at.is_interactive:
        sentences = (doubt if doubt.endswith(("?", ".")) else f"{doubt}." for doubt in doubts[:FORESEEN_MAX])
        raise ConfigError(f"Nothing was published. {' '.join(sentences)} To publish anyway, add --yes.")
    if not at.as_json:
        Console().print(*doubts)
    if not yes:
        require_confirmation("Publish anyway?")


def _activate_or_propose(hand: SigningContext, draft: CoalitionFile, signed: CoalitionFile) -> dict[str, Any]:
    with TemporaryDirectory() as folder:
        path = Path(folder, "next.toml")
        if signed.draft is not None:
            # A draft that was signed and never sent would stand in the way of the next.
            hand.create_operator_client().get_status()
            record_new_draft(hand.home, hand.read_config().member, draft, path)
            proposal = submit_draft(hand, signed, until=now() + DAYS * DAY_S)
            return {"in_force": False, "missing": proposal["missing"], "draft": proposal["draft"]}
        record_new_draft(hand.home, hand.read_config().member, draft, path)
        write_coalition_file(path, signed)
        if problem := join_coalition(hand, path, None).problem:
            raise ConfigError(f"The running node did not load the new rules and must be restarted: {problem}")
    return {}


def _print_policy_changes(
    out: Console, value: dict[str, Any], effects: Sequence[ProtectionChange], staying: Sequence[str]
) -> None:
    print_coalition_warnings(out, value["warnings"])
    # The lines on assets say what changed entries and rules mean.
    others = [change for change in value["changes"] if not (effects and _is_covered_by_asset_summary(change))]
    if others:
        print_draft_changes(out, others, value["epoch"] - 1)
    for change in effects:
        out.print(
            change.asset,
            *(f"  added: {text}" for text in change.gained),
            *(f"  will no longer {text}" for text in change.lost),
        )
    if staying:
        out.print(f"These policies are unchanged: {', '.join(staying)}.")


def _is_covered_by_asset_summary(change: dict[str, Any]) -> bool:
    if change["what"] == "rule":
        return '@mode("restrict")' in str(change["after"] or change["before"])
    return change["what"] in ("asset", "sentence")


def _print_publish_result(out: Console, value: dict[str, Any], *, has_partners: bool) -> None:
    print_outdated_assets(
        out, value["outdated"], value["epoch"], has_partners=has_partners, in_force=value["in_force"]
    )
    if value["in_force"]:
        out.print(
            f"The rules are now active in {value['coalition']}, as configuration version {value['epoch']}."
        )
        out.print("Existing data does not change until you rematerialize it.")
        out.print(
            "Comity's stores also retain earlier versions. When you share a table, send only its file,"
            " never the whole directory."
        )
    else:
        out.print(
            f"Proposed the change to {value['coalition']}. Waiting for signatures from:"
            f" {', '.join(value['missing'])}."
        )
        out.print("They can see the proposal by running:", "  comity coalition proposals")
