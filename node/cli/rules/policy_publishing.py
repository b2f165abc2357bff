"""Implements `comity policy publish` when no policy files are passed as arguments.

The command validates the policy, shows the changes, prompts for confirmation, and then activates or proposes it.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec

from comity.node.cli.membership.coalition_output import (
    print_change_list,
    print_coalition_warnings,
    print_draft_changes,
)
from comity.node.cli.membership.coalition_proposals import DEFAULT_PROPOSAL_DAYS, submit_draft
from comity.node.cli.membership.draft_consequences import describe_newly_shared_assets
from comity.node.cli.membership.protection_losses import (
    describe_loss,
    describe_protection_losses,
    fetch_inheritance_changes,
    list_table_losses,
)
from comity.node.cli.rules.policy_known_columns import find_column_typos
from comity.node.cli.rules.policy_outdated_assets import (
    fetch_known_assets,
    find_outdated_assets,
    print_outdated_assets,
)
from comity.node.cli.rules.policy_recipients import RecipientsPlan, plan_recipients
from comity.node.cli.terminal.errors import require_confirmation
from comity.node.cli.terminal.invocation import (
    get_running_command,
    list_active_coalition_files,
    read_own_member,
)
from comity.node.cli.terminal.last_step import fetch_latest_lineage, rebuild_step_request
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, print_output, show_lines
from comity.node.cli.terminal.progress import show_progress
from comity.node.client import NodeError
from comity.node.client.export_schemas import REVIEW_COMMAND
from comity.node.client.governance_schemas import DraftPolicies
from comity.node.client.local_node import POLICY_FILE, find_local_node_for_code
from comity.node.clock import DAY_S
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile, write_coalition_file
from comity.node.coalition.column_typos import is_protection_misspelled
from comity.node.coalition.epoch_signing import decode_epoch, sign_draft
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
from comity.node.coalition.memberships import find_unavailable_alternative, require_no_unavailable_alternative
from comity.node.coalition.name_warnings import check_policy_names, find_misspelled_patterns
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.coalition.policy_mistakes import (
    AssetForecast,
    require_effective_settings,
    require_known_classes,
    require_member_prefixes,
)
from comity.node.coalition.protections import PolicyComparison, build_example_asset_ids
from comity.node.coalition.shadowed_exports import find_bypassed_filters, find_shadowed_exports
from comity.node.coalition.shared_policy_file import is_safe_folder_name, regenerate_policy_files
from comity.node.coalition.signed_successors import record_new_draft
from comity.node.derived_state.list_settings import list_limited_assets
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.published_project import remember_published_project
from comity.node.signing.context import SigningContext, now
from comity.node.signing.known_names import load_known_members
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import unescape_column_name

FORECAST_ASSETS_MAX: Final = 20
"""The maximum number of assets per policy entry for which the next permit is forecast."""


@dataclass(frozen=True, slots=True)
class ProtectionChange:
    """The protections that an asset gains and loses under a new policy.

    The `asset` field is either one asset or a pattern. A change for a pattern applies to all matching assets, except
    those that have their own `ProtectionChange`.
    """

    asset: str
    gained: list[str]
    lost: list[str]


def publish_project_policy(
    at: SigningOptions,
    policy_paths: Sequence[Path],
    taxonomy_file: Path | None,
    *,
    yes: bool,
    accept_loss: bool = False,
    with_recipients: bool = False,
) -> None:
    at = with_default_coalition(at)
    signing = at.load_signing_context()
    current = signing.read_coalition_file()
    files, taxonomy_file = _select_files_to_publish(signing, current, policy_paths, taxonomy_file)
    with show_progress("checking the rules", as_json=at.as_json):
        sources = read_policies(files)
        before = get_epoch_policies(current, current.epochs[-1])
        classes = read_taxonomy(taxonomy_file) if taxonomy_file else None
        unchanged_policies = [
            NamedPolicy(name, policy)
            for name, policy in before.items()
            if all(source.name != name for source in sources)
        ]
        policies = [*sources, *unchanged_policies]
        assets = fetch_known_assets(at)
        draft_spec = encode_draft_policies(policies, classes)
        for source in sources:
            others = [other.policy for other in policies if other is not source]
            require_known_classes(source, others, before.values())
            require_member_prefixes(source, decode_epoch(current.epochs[-1]).members)
            require_effective_settings(
                source, cache(partial(_predict_permits, signing, draft_spec, source.policy, assets))
            )
        effects, losses, concerns = _compare_policies(before, sources, assets, current.current_members)
        _add_derived_tables(signing, draft_spec, effects, losses)
        typos = find_column_typos(at, sources, assets)
        is_required = not policy_paths and len(current.current_members) == 1
        recipients = (
            plan_recipients(signing, files[0].parent, policies, is_required=is_required)
            if with_recipients
            else RecipientsPlan()
        )
        identity = signing.load_organization_identity(at.organization_key, current.coalition)
        draft = draft_next_epoch(current, identity, now(), taxonomy=classes, policies=policies)
    changes = list_draft_changes(draft)
    value: dict[str, Any] = {
        "coalition": current.name,
        "policies": [policy.name for policy in policies],
        "changes": changes,
        "assets": list(map(asdict, effects)),
        "warnings": [shadowed for source in sources for shadowed in find_shadowed_exports(source, assets)],
        "outdated": [],
        "in_force": True,
        "missing": [],
        "recipients": recipients.changes,
    }
    if recipients.losses and not accept_loss and (yes or not at.is_interactive):
        raise _build_loss_error(at, [*recipients.losses, *losses], policy_paths, taxonomy_file)
    if not changes:
        value |= {"epoch": len(current.epochs) - 1, "warnings": value["warnings"] + typos}
        _confirm_despite_warnings(at, recipients.losses, yes=accept_loss)
        _confirm_active_rules(at, signing, value, recipients)
        remember_published_project(signing.home, files)
        return
    losses += _list_other_signers_losses(signing, draft, [*losses, *concerns])
    concerns += describe_newly_shared_assets(signing, draft)
    taxonomy = get_epoch_taxonomy(current, current.epochs[-1])
    value["warnings"] += [
        *check_policy_names(
            files, taxonomy_file, load_known_members(signing.home.path, (), at.coalition), taxonomy
        ),
        *find_misspelled_patterns(files, assets),
        *lint_policies(sources, classes or taxonomy, draft.draft),
    ]
    value |= {"epoch": len(current.epochs), "outdated": find_outdated_assets(signing, draft_spec)}
    if not at.as_json:
        _print_policy_changes(Console(), value, effects, unchanged_policies, current)
    typo_lines = [f"{typo['file']}:{typo['line']}: {typo['message']}; {typo['hint']}" for typo in typos]
    concerns = [*typo_lines, *recipients.losses, *losses, *concerns]
    is_weakening = bool(losses) and not _is_unused_starter_policy(signing, current)
    if (
        (is_weakening or any(map(is_protection_misspelled, typos)))
        and not accept_loss
        and (yes or not at.is_interactive)
    ):
        raise _build_loss_error(at, concerns, policy_paths, taxonomy_file)
    _confirm_despite_warnings(at, concerns, yes=yes or accept_loss)
    recipients.publish(signing)
    remember_published_project(signing.home, files)
    value["warnings"] += typos
    value |= _activate_or_propose(
        signing, draft, sign_draft(draft, identity, read_card(signing.home.card), now())
    )
    print_output(
        value,
        at.as_json,
        partial(_print_publish_result, value=value, has_partners=len(current.current_members) > 1),
    )


def _compare_policies(
    before: Mapping[str, Policy],
    sources: Sequence[PolicySource],
    assets: Collection[str],
    members: Collection[str],
) -> tuple[list[ProtectionChange], list[str], list[str]]:
    """Return each asset's change, the losses that require `--accept-loss`, and those that only need a confirmation."""
    effects: list[ProtectionChange] = []
    losses: list[str] = []
    concerns: list[str] = []
    for source in sources:
        earlier = before.get(source.name)
        for change, is_weakened in _iter_protection_changes(earlier, source, assets, members):
            effects.append(change)
            if change.lost:
                (losses if is_weakened else concerns).append(describe_loss(change.asset, change.lost))
        if earlier is not None:
            losses += PolicyComparison(earlier, source.policy).describe_widened_permit_rules(source.name)
            losses += (message for _, message in find_bypassed_filters(earlier, source.policy))
    return effects, losses, concerns


def _list_other_signers_losses(
    signing: SigningContext, draft: CoalitionFile, reported: Sequence[str]
) -> list[str]:
    """Return the further losses that partners will be shown. Its author signs the draft too, by publishing."""
    if len(draft.current_members) == 1:
        return []
    return [
        line for line in describe_protection_losses(signing, draft) if line.removesuffix(".") not in reported
    ]


def _add_derived_tables(
    signing: SigningContext, draft: DraftPolicies, effects: list[ProtectionChange], losses: list[str]
) -> None:
    """Add the tables that would stop inheriting sealing or a column class, which their entries don't show."""
    reported = {change.asset: change.lost for change in effects}
    for table in fetch_inheritance_changes(signing, draft) or ():
        if phrases := list_table_losses(table, reported.get(table.asset, ())):
            effects.append(ProtectionChange(table.asset, [], phrases))
            losses.append(describe_loss(table.asset, phrases, is_written=table.is_written))


def _is_unused_starter_policy(signing: SigningContext, current: CoalitionFile) -> bool:
    """Check whether the active policy is still the proposal of `comity init`, and no step has run under it."""
    from comity.node.client import NodeError
    from comity.node.client.list_filters import ListFilter

    # `comity init` names the internal coalition after its only member.
    if current.name != signing.read_config().member or len(current.epochs) > 1:
        return False
    try:
        return not signing.create_reader_client().get_list_page("intents", ListFilter(limit=1)).rows
    except (NodeError, ConfigError):
        return False


def _build_loss_error(
    at: SigningOptions, concerns: Sequence[str], policy_paths: Sequence[Path], taxonomy_file: Path | None
) -> ConfigError:
    options = [
        *(("--policy", path) for path in policy_paths),
        ("--taxonomy", taxonomy_file),
        ("--organization-key", at.organization_key),
        ("--passphrase-file", at.passphrase_file),
    ]
    arguments = "".join(f" {name} {quote_for_shell(value)}" for name, value in options if value)
    return ConfigError(
        f"Nothing was published. {_join_sentences(concerns)} If you intend this, run:",
        command=f"comity policy publish --accept-loss{arguments}",
    )


def _select_files_to_publish(
    signing: SigningContext, current: CoalitionFile, policy_paths: Sequence[Path], taxonomy_file: Path | None
) -> tuple[Sequence[Path], Path | None]:
    """Return the policy files and the taxonomy file, defaulting to the project's files."""
    if policy_paths:
        return policy_paths, taxonomy_file
    path = find_project_policy_file(signing, current)
    if not path.exists():
        # If the command below couldn't create the file either, this raises an error that says where to get it.
        regenerate_policy_files(path, current)
        raise ConfigError(
            f"Nothing was published, because {path} was not found. Comity never sends your organization's internal"
            f" policy to partners in its place. To create the file from the active policy of {current.name}, run"
            " this command in your project directory, or specify another file with --policy:",
            command=f"{REVIEW_COMMAND} --coalition {quote_for_shell(current.name)}",
        )
    if not taxonomy_file and path.with_name(TAXONOMY_FILE).exists():
        taxonomy_file = path.with_name(TAXONOMY_FILE)
    return [path], taxonomy_file


def _list_single_member_coalitions(signing: SigningContext) -> list[bytes]:
    return [
        file.epochs[0].id
        for file in list_active_coalition_files(signing.home)
        if len(file.current_members) == 1
    ]


def with_default_coalition(at: SigningOptions) -> SigningOptions:
    """Return the options with the organization's single-member coalition selected, unless `--coalition` was given."""
    if at.coalition:
        return at
    signing = at.load_signing_context()
    own = _list_single_member_coalitions(signing)
    if get_running_command().remote is None:
        require_no_unavailable_alternative(
            signing.home, own[0] if len(own) == 1 else None, has_partners=False
        )
    if len(own) != 1:
        # If the node directory is missing, report that instead.
        read_own_member(signing)
        raise ConfigError(
            "This node does not have exactly one coalition of its own. Specify a coalition with --coalition"
            " NAME."
        )
    return replace(at, coalition=own[0].hex())


def find_project_policy_file(signing: SigningContext, current: CoalitionFile) -> Path:
    """Return the path of the project's policy file for a coalition.

    For a coalition with partners, the file may not exist yet. The result is never a file that may be the organization's
    internal policy, because partners would receive it if it were published.
    """
    folder = Path(os.path.relpath(find_local_node_for_code(Path()).rules_dir))
    # A partner may have chosen the coalition's name, so don't build a path from it without checking it.
    for path in folder.glob(f"*/{POLICY_FILE}"):
        if path.parent.name == current.name:
            return path
    path = folder / POLICY_FILE
    is_local = get_running_command().remote is None
    unavailable = is_local and find_unavailable_alternative(
        signing.home, current.coalition, has_partners=False
    )
    has_partners = len(current.current_members) > 1
    if has_partners and (not path.is_file() or unavailable or _list_single_member_coalitions(signing)):
        if is_safe_folder_name(current.name):
            return folder / current.name / POLICY_FILE
        raise ConfigError(
            f"This project has no policy file for {current.name}. Get the policy from its author, and specify it"
            " with --policy."
        )
    if not path.is_file():
        raise ConfigError(
            f"{path} was not found. Run the command from your project directory, or specify a file with"
            " --policy."
        )
    if unavailable:
        raise ConfigError(
            f"{path} may be the policy of the coalition {unavailable[0]}, which is unavailable. Specify the policy"
            f" of {current.name} with --policy."
        )
    return path


def _predict_permits(
    signing: SigningContext, draft: DraftPolicies, policy: Policy, assets: Collection[str], entry: AssetRule
) -> list[AssetForecast]:
    """Predict the permits that this organization's assets would get under a draft policy.

    An asset is included only if it matches the policy entry `entry` and has been written before. The prediction assumes
    that the asset has the same inputs as its latest version did.
    """
    own_prefix = f"{signing.read_config().member}/"
    forecasts = list[AssetForecast]()
    names = sorted(
        asset for asset in assets if asset.startswith(own_prefix) and policy.find_entry(asset) == entry
    )
    for asset in names[:FORECAST_ASSETS_MAX]:
        with suppress(NodeError):
            if versions := fetch_latest_lineage(signing.create_reader_client(), asset):
                response = signing.create_reader_client().explain_with_draft(
                    draft, rebuild_step_request(asset.removeprefix(own_prefix), versions)
                )
                newest = versions[0]
                version_and_inputs = [
                    newest,
                    *(other for other in versions if other["actuation"] in newest["inputs"]),
                ]
                columns = [
                    unescape_column_name(name)
                    for version in version_and_inputs
                    for name in version["columns"]
                ]
                permits = [
                    *response.outputs,
                    *(permitted for unblocked_outputs in response.lifted for permitted in unblocked_outputs),
                ]
                output_columns = [unescape_column_name(name) for name in newest["columns"]]
                if permits:
                    forecasts.append(AssetForecast(asset, columns, permits[0], output_columns))
    return forecasts


def _iter_protection_changes(
    before: Policy | None, source: PolicySource, assets: Collection[str], members: Collection[str]
) -> Iterator[tuple[ProtectionChange, bool]]:
    """Yield each asset's change, and whether that change requires `--accept-loss`."""
    after = source.policy
    before = before or msgspec.structs.replace(after, assets=(), releases=())
    comparison = PolicyComparison(before, after)
    examples = {asset: [asset] for asset in sorted(assets)}
    lists = {asset for member in members for asset in list_limited_assets(after, "max_age", member)}
    lists.difference_update(assets)
    for pattern in (entry.pattern for entry in (*after.assets, *before.assets)):
        unknown = [
            asset
            for member in members
            for asset in build_example_asset_ids(pattern, member)
            if asset not in assets
        ]
        # A list that hasn't been written yet has limits that no made-up name would show.
        unknown += (
            asset
            for asset in sorted(lists)
            if (entry := after.find_entry(asset)) and entry.pattern == pattern
        )
        examples.setdefault(pattern, unknown)
    for name, example_assets in examples.items():
        gained, lost = (
            list(dict.fromkeys(phrase for asset in example_assets for phrase in compare(asset)))
            for compare in (comparison.list_added_or_changed_protections, comparison.list_lost_protections)
        )
        if gained or lost:
            yield (
                ProtectionChange(name, gained, lost),
                bool(lost) and any(map(comparison.is_weakened, example_assets)),
            )


def _join_sentences(concerns: Sequence[str]) -> str:
    return " ".join(
        concern if concern.endswith(("?", ".")) else f"{concern}."
        for concern in concerns[:FORECAST_ASSETS_MAX]
    )


def _confirm_despite_warnings(at: SigningOptions, concerns: Sequence[str], *, yes: bool) -> None:
    if not concerns:
        return
    if not yes and not at.is_interactive:
        raise ConfigError(f"Nothing was published. {_join_sentences(concerns)} To publish anyway, add --yes.")
    if not at.as_json:
        Console().print(*concerns)
    if not yes:
        require_confirmation("Publish anyway?")


def _confirm_active_rules(
    at: SigningOptions, signing: SigningContext, value: dict[str, Any], recipients: RecipientsPlan
) -> None:
    recipients.publish(signing)
    # An earlier attempt may have saved the rules without reaching the running node.
    _activate(signing, signing.home.coalition)
    if not at.as_json:
        print_coalition_warnings(Console(), value["warnings"])
    show_lines(value, at.as_json, *(value["recipients"] or ["These rules are already active."]))


def _activate_or_propose(
    signing: SigningContext, draft: CoalitionFile, signed: CoalitionFile
) -> dict[str, Any]:
    with TemporaryDirectory() as folder:
        path = Path(folder, "next.toml")
        if signed.draft is not None:
            # Check that the node responds first, because a draft that is signed but never sent would block the next
            # draft.
            signing.create_operator_client().get_status()
            record_new_draft(signing.home, signing.read_config().member, draft, path)
            proposal = submit_draft(signing, signed, until=now() + DEFAULT_PROPOSAL_DAYS * DAY_S)
            return {"in_force": False, "missing": proposal["missing"], "draft": proposal["draft"]}
        record_new_draft(signing.home, signing.read_config().member, draft, path)
        write_coalition_file(path, signed)
        _activate(signing, path)
    return {}


def _activate(signing: SigningContext, coalition_file: Path) -> None:
    # Imported here so that `comity policy review` can query a remote node without the `node` extra.
    from comity.node.maintenance.joining import join_coalition

    if problem := join_coalition(signing, coalition_file, None).problem:
        raise ConfigError(f"The running node did not load the new rules and must be restarted: {problem}")


def _print_policy_changes(
    out: Console,
    value: dict[str, Any],
    effects: Sequence[ProtectionChange],
    unchanged_policies: Sequence[NamedPolicy],
    current: CoalitionFile,
) -> None:
    print_coalition_warnings(out, value["warnings"])
    # The per-asset summary already explains the effect of changed entries and rules.
    others = [change for change in value["changes"] if not (effects and _is_covered_by_asset_summary(change))]
    if out.is_brief and len(current.current_members) == 1:
        if others := [change for change in others if not (effects and _is_plain_new_entry(change))]:
            out.print("Changes (+ added, - removed, ~ changed):")
            print_change_list(out, others)
    elif others:
        print_draft_changes(out, others, value["epoch"] - 1)
    for change in effects:
        out.print(
            change.asset,
            *(f"  added: {text}" for text in change.gained),
            *(f"  will no longer {text}" for text in change.lost),
        )
    if unchanged_policies:
        out.print(f"These policies are unchanged: {', '.join(policy.name for policy in unchanged_policies)}.")


def _is_plain_new_entry(change: dict[str, Any]) -> bool:
    """Check whether a change adds an entry without a declared recipient, which the per-asset summary omits."""
    return (
        change["what"] == "asset" and not change["before"] and not change["after"].get("declared_recipient")
    )


def _is_covered_by_asset_summary(change: dict[str, Any]) -> bool:
    if change["what"] == "rule":
        return '@mode("restrict")' in str(change["after"] or change["before"])
    if change["what"] == "asset":
        before, after = (
            change[side] and change[side].get("declared_recipient") for side in ("before", "after")
        )
        return bool(before == after)
    return bool(change["what"] == "sentence")


def _print_publish_result(out: Console, value: dict[str, Any], *, has_partners: bool) -> None:
    if not value["in_force"]:
        out.print(
            f"Proposed the change to {value['coalition']}. Waiting for signatures from:"
            f" {', '.join(value['missing'])}."
        )
        out.print("They can see the proposal by running:", "  comity coalition proposals")
    elif out.is_brief and not has_partners:
        out.print("The rules are now active.")
    else:
        out.print(
            f"The rules are now active in {value['coalition']}, as configuration version {value['epoch']}."
        )
    for change in value["recipients"]:
        out.print(change)
    print_outdated_assets(
        out, value["outdated"], value["epoch"], has_partners=has_partners, is_active=value["in_force"]
    )
    if value["in_force"]:
        # These warnings matter only if some stored data doesn't comply, or couldn't be checked.
        print_warning = out.print_details if value["outdated"] == [] else out.print
        print_warning(
            "Existing data does not change until you rematerialize it.",
            "Comity's stores also retain earlier versions. When you share a table, send only its file,"
            " never the whole directory.",
        )
