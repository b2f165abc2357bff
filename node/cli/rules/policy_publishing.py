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

from comity.node.cli.membership.coalition_output import say_changes, say_warnings
from comity.node.cli.membership.coalition_proposals import DAYS, submit_draft
from comity.node.cli.membership.draft_consequences import newly_shared
from comity.node.cli.rules.policy_outdated_assets import known_assets, outdated_by, say_outdated
from comity.node.cli.terminal.errors import require_yes
from comity.node.cli.terminal.last_step import newest_lineage, same_step
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, show, show_lines
from comity.node.cli.terminal.progress import work
from comity.node.client import NodeError
from comity.node.client.governance_schemas import DraftPolicies
from comity.node.client.local_node import POLICY_FILE, local_node_for
from comity.node.clock import DAY_S
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile, write_coalition
from comity.node.coalition.epoch_signing import sign_draft
from comity.node.coalition.epoch_view import changes_of, policies_of, taxonomy_of
from comity.node.coalition.governance_files import (
    NamedPolicy,
    PolicySource,
    draft_of,
    read_policies,
    read_taxonomy,
    warnings_of,
)
from comity.node.coalition.initial_policy import TAXONOMY_FILE
from comity.node.coalition.memberships import taken_part_in
from comity.node.coalition.name_warnings import misspelt_assets, name_warnings
from comity.node.coalition.next_epoch_drafts import draft_successor
from comity.node.coalition.policy_mistakes import AssetForecast, check_lines, require_known_classes
from comity.node.coalition.protections import PolicyComparison, examples_of
from comity.node.coalition.shadowed_exports import find_shadowed_exports
from comity.node.coalition.signed_successors import note_drafted
from comity.node.maintenance.joining import join_coalition
from comity.node.signing.context import SigningContext, now
from comity.node.signing.known_names import known_members
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import column_as_written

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


def publish_project(
    at: SigningOptions, named: Sequence[Path], taxonomy_file: Path | None, *, yes: bool
) -> None:
    at = in_coalition(at)
    hand = at.hand()
    held = hand.coalition()
    files, doubts = (named, list[str]()) if named else project_files(hand, held)
    if not (named or taxonomy_file or doubts) and files[0].with_name(TAXONOMY_FILE).exists():
        taxonomy_file = files[0].with_name(TAXONOMY_FILE)
    with work("checking the rules", as_json=at.as_json):
        sources, before = read_policies(files), policies_of(held, held.epochs[-1])
        classes = read_taxonomy(taxonomy_file) if taxonomy_file else None
        replaced = {source.name for source in sources}
        staying = [NamedPolicy(name, policy) for name, policy in before.items() if name not in replaced]
        policies, assets = [*sources, *staying], known_assets(at)
        form, effects = draft_of(policies, classes), list[ProtectionChange]()
        for source in sources:
            require_known_classes(
                source, [other.policy for other in policies if other is not source], before.values()
            )
            doubts += check_lines(
                source, cache(partial(_forecast_permits, hand, form, source.policy, assets))
            )
            effects += _protection_changes(before.get(source.name), source, assets, held.in_force)
            if source.name in before:
                doubts += (
                    f"The rule {rule} may permit steps or columns that {source.name} currently refuses"
                    for rule in PolicyComparison(before[source.name], source.policy).wider_permits()
                )
        author = hand.organization(at.organization_key, held.coalition)
        draft = draft_successor(held, author, now(), taxonomy=classes, policies=policies)
    changes, epoch = changes_of(draft), len(held.epochs)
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
            say_warnings(Console(), value["warnings"])
        show_lines(value, at.as_json, "These rules are already active.")
        return
    doubts += newly_shared(hand, draft)
    doubts += (change.describe_loss() for change in effects if change.lost)
    members, taxonomy = known_members(hand.home.path, (), at.coalition), taxonomy_of(held, held.epochs[-1])
    value["warnings"] += [
        *name_warnings(files, taxonomy_file, members, taxonomy),
        *misspelt_assets(files, assets),
        *warnings_of(sources, classes or taxonomy, draft.draft),
    ]
    value |= {"epoch": epoch, "outdated": outdated_by(hand, form)}
    if not at.as_json:
        _say_changes(Console(), value, effects, [policy.name for policy in staying])
    _confirm(at, doubts, yes=yes)
    value |= _put_in_force_or_propose(
        hand, draft, sign_draft(draft, author, read_card(hand.home.card), now())
    )
    show(value, at.as_json, lambda out: _say_published(out, value, has_partners=len(held.in_force) > 1))


def _own_coalitions(hand: SigningContext) -> list[str]:
    return [
        member.belonging.coalition for member in taken_part_in(hand.home) if len(member.file.in_force) == 1
    ]


def in_coalition(at: SigningOptions) -> SigningOptions:
    """The options, with the organization's own coalition unless another is named."""
    if at.coalition:
        return at
    own = _own_coalitions(at.hand())
    if len(own) != 1:
        at.hand().config()
        raise ConfigError(
            "This node does not have exactly one coalition of its own. Specify a coalition with --coalition"
            " NAME."
        )
    return replace(at, coalition=own[0])


def project_files(hand: SigningContext, held: CoalitionFile) -> tuple[list[Path], list[str]]:
    """The project's policy for a coalition, and a doubt if partners would get the organization's own rules."""
    folder = Path(os.path.relpath(local_node_for(Path()).rules))
    # A partner may have chosen the coalition's name, so it is no part of a path.
    if of_coalition := [path for path in folder.glob(f"*/{POLICY_FILE}") if path.parent.name == held.name]:
        return of_coalition, []
    path = folder / POLICY_FILE
    if not path.is_file():
        raise ConfigError(
            f"{path} was not found. Run the command from your project directory, or specify a file with"
            " --policy."
        )
    if len(held.in_force) > 1 and _own_coalitions(hand):
        cure = (
            "Get this coalition's policy from its author, and either save it as"
            f" {folder}/{held.name}/{POLICY_FILE} or pass it with --policy"
        )
        return [path], [
            (f"Your partners would receive {path}, which may be your organization's internal policy. {cure}")
        ]
    return [path], []


def _forecast_permits(
    hand: SigningContext, draft: DraftPolicies, policy: Policy, assets: Collection[str], entry: AssetRule
) -> list[AssetForecast]:
    """The own assets of an entry that have a version, each judged with the inputs of that version."""
    own, forecasts = f"{hand.config().member}/", list[AssetForecast]()
    names = sorted(asset for asset in assets if asset.startswith(own) and policy.entry_for(asset) == entry)
    for asset in names[:FORESEEN_MAX]:
        with suppress(NodeError):
            if versions := newest_lineage(hand.reader(), asset):
                answer = hand.reader().explain_under(draft, same_step(asset.removeprefix(own), versions))
                newest = versions[0]
                read = [newest, *(other for other in versions if other["actuation"] in newest["inputs"])]
                columns = [column_as_written(name) for version in read for name in version["columns"]]
                permits = [*answer.outputs, *(permitted for lifted in answer.lifted for permitted in lifted)]
                written = [column_as_written(name) for name in newest["columns"]]
                if permits:
                    forecasts.append(AssetForecast(asset, columns, permits[0], written))
    return forecasts


def _protection_changes(
    before: Policy | None, source: PolicySource, assets: Collection[str], members: Collection[str]
) -> Iterator[ProtectionChange]:
    after = source.policy
    before = before or msgspec.structs.replace(after, assets=(), releases=())
    comparison = PolicyComparison(before, after)
    examples = {asset: [asset] for asset in sorted(assets)}
    for pattern in (entry.pattern for entry in (*after.assets, *before.assets)):
        unknown = [
            asset for member in members for asset in examples_of(pattern, member) if asset not in assets
        ]
        examples.setdefault(pattern, unknown)
    for name, alike in examples.items():
        gained, lost = (
            list(dict.fromkeys(phrase for asset in alike for phrase in compare(asset)))
            for compare in (comparison.added, comparison.lost)
        )
        if gained or lost:
            yield ProtectionChange(name, gained, lost)


def _confirm(at: SigningOptions, doubts: Sequence[str], *, yes: bool) -> None:
    if not doubts:
        return
    if not yes and not at.can_ask:
        sentences = (doubt if doubt.endswith(("?", ".")) else f"{doubt}." for doubt in doubts[:FORESEEN_MAX])
        raise ConfigError(f"Nothing was published. {' '.join(sentences)} To publish anyway, add --yes.")
    if not at.as_json:
        Console().print(*doubts)
    if not yes:
        require_yes("Publish anyway?")


def _put_in_force_or_propose(
    hand: SigningContext, draft: CoalitionFile, signed: CoalitionFile
) -> dict[str, Any]:
    with TemporaryDirectory() as folder:
        path = Path(folder, "next.toml")
        if signed.draft is not None:
            # A draft that was signed and never sent would stand in the way of the next.
            hand.operator().status()
            note_drafted(hand.home, hand.config().member, draft, path)
            proposal = submit_draft(hand, signed, until=now() + DAYS * DAY_S)
            return {"in_force": False, "missing": proposal["missing"], "draft": proposal["draft"]}
        note_drafted(hand.home, hand.config().member, draft, path)
        write_coalition(path, signed)
        if problem := join_coalition(hand, path, None).problem:
            raise ConfigError(f"The running node did not load the new rules and must be restarted: {problem}")
    return {}


def _say_changes(
    out: Console, value: dict[str, Any], effects: Sequence[ProtectionChange], staying: Sequence[str]
) -> None:
    say_warnings(out, value["warnings"])
    # The lines on assets say what changed entries and rules mean.
    others = [change for change in value["changes"] if not (effects and _is_told_by_assets(change))]
    if others:
        say_changes(out, others, value["epoch"] - 1)
    for change in effects:
        out.print(
            change.asset,
            *(f"  added: {text}" for text in change.gained),
            *(f"  will no longer {text}" for text in change.lost),
        )
    if staying:
        out.print(f"These policies are unchanged: {', '.join(staying)}.")


def _is_told_by_assets(change: dict[str, Any]) -> bool:
    if change["what"] == "rule":
        return '@mode("restrict")' in str(change["after"] or change["before"])
    return change["what"] in ("asset", "sentence")


def _say_published(out: Console, value: dict[str, Any], *, has_partners: bool) -> None:
    say_outdated(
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
