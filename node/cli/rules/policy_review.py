"""Implements `comity policy review`, which helps the user decide which columns each export may contain.

The command shows undecided columns with suggestions, prompts for decisions, edits the policy file, and publishes it.
"""

from __future__ import annotations

import re
import shlex
import stat
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from textwrap import wrap
from typing import Final

import typer

from comity.libraries.phrases import format_count
from comity.libraries.sql_tracing.dbt_exposures import EXPOSURE_REASON_PREFIX
from comity.node.cli.membership.coalition_output import print_coalition_warnings
from comity.node.cli.rules.policy_outdated_assets import fetch_known_assets
from comity.node.cli.rules.policy_publishing import (
    find_project_policy_file,
    publish_project_policy,
    with_default_coalition,
)
from comity.node.cli.rules.policy_review_dbt import find_dbt_project, list_build_problems
from comity.node.cli.rules.policy_review_filters import list_filter_advice, propose_subject
from comity.node.cli.rules.policy_review_writers import WRITER_REASON_PREFIX, add_direct_writers
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.invocation import get_running_command, list_active_coalition_files
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, print_output, print_table, show_lines
from comity.node.client import NodeError
from comity.node.client.column_schemas import ColumnShape
from comity.node.client.export_responses import ExportColumn, ExportsResponse, ExportState
from comity.node.client.export_schemas import ALL_WITHHELD_FIX, OUTGOING, REVIEW_COMMAND
from comity.node.client.problems import format_truncated_list
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.column_proposals import propose_column_decisions
from comity.node.coalition.earlier_entries import find_earlier_entries, is_entry_removed
from comity.node.coalition.epoch_view import get_epoch_policies
from comity.node.coalition.export_neighbors import NEIGHBOR_REASON_PREFIX, find_export_neighbors
from comity.node.coalition.governance_files import FILE_BYTES_MAX, PolicySource, read_policy
from comity.node.coalition.initial_policy import write_missing_policy_files
from comity.node.coalition.personal_column_names import guess_special_category
from comity.node.coalition.policy_dbt_comparison import DbtProject
from comity.node.coalition.policy_edits import PolicyEditor
from comity.node.coalition.presence_flags import propose_plain_for_flags
from comity.node.coalition.shadowed_exports import find_shadowed_exports
from comity.node.coalition.shared_policy_file import (
    compiles_to_policy,
    regenerate_policy_files,
)
from comity.node.coalition.warnings import FileWarning
from comity.node.derived_state.export_entries import EXCEPTION, RETIRED, has_wildcard, is_default_entry
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.private_files import read_file, write_file
from comity.node.node_dir.toml_edits import overwrite_toml_file
from comity.node.signing.context import SigningContext
from comity.protocol.bodies.governance import Policy
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names
from comity.protocol.serialization.text_decoding import decode_text
from comity.protocol.serialization.toml_values import quote_toml_string

UNDECIDED: Final = "undecided"
_DECISIONS: Final = ("keep", "withhold", "mask", "keep_personal", "plain")
_PERSONAL_COLUMN_SETTINGS: Final = (
    "withhold",
    "drop",
    "mask",
    "pseudonymize",
    "generalize",
    "keep_personal",
    "plain",
)
"""The policy entry settings that count as a decision about a column even if the column is personal."""
_SETTINGS_BY_STATE: Final = {"kept": "plain", "kept_personal": "keep_personal"}
_NOT_RUN_REASON: Final = "run the export once so that its values can be inspected"
_TABLE_ROWS_MAX: Final = 40
"""The number of undecided columns up to which each gets its own row, which is about one screen."""
_TABLE_WIDTH_MAX: Final = 160
"""The width at which cells wrap even in a CI log. It fits the longest values and suggestion beside short names."""
_GROUP_WIDTH: Final = 100
_ACTION_PROMPT: Final = (
    f"Press Enter to accept, type an action ({', '.join(_DECISIONS)}) followed by column names, or type skip"
)


class _RenamedExportError(ConfigError):
    """Raised if `--yes` would give an export a weaker entry than the one that it may have had under another name."""

    of_lines = True


@dataclass(slots=True)
class _UndecidedColumn:
    """An export column that the policy neither allows nor withholds.

    `decision` is what `comity policy review` will do with the column. It is either the name of the policy setting to
    list the column under, such as `keep`, or the value `undecided`.
    """

    name: str
    sources: list[str]
    values: str
    is_personal: bool
    decision: str
    reason: str


@dataclass(frozen=True, slots=True)
class _ExportReview:
    """An export in `comity policy review`, with the columns that still need a decision.

    A column needs a decision if neither the active policy nor the policy file says whether to export it.
    """

    export: ExportState
    columns: list[_UndecidedColumn]
    lacks_entry: bool
    lacks_allowlist: bool
    is_fully_withheld: bool = False
    rename_advice: tuple[str, ...] = ()
    """The lines that explain how to carry over a stricter entry, if the export may have been renamed."""
    filter_advice: tuple[str, ...] = ()
    """The lines that suggest the list filters of other entries."""
    subject: str = ""
    """The column that is proposed as the entry's `subject`."""
    is_compact: bool = False
    """Whether to show only the suggestions, without the values that they are based on."""

    @property
    def name(self) -> str:
        return AssetName.from_id(self.export.asset).unescaped_path

    @property
    def is_undecided(self) -> bool:
        return bool(self.columns) or self.lacks_entry or self.lacks_allowlist


def review_project_policy(at: SigningOptions, policy_path: Path | None, *, check: bool, yes: bool) -> None:
    checks_all_coalitions = not at.coalition
    at = with_default_coalition(at)
    signing = at.load_signing_context()
    current = signing.read_coalition_file()
    path = policy_path or find_project_policy_file(signing, current)
    has_partners = len(current.current_members) > 1
    updated = regenerate_policy_files(path, current) if has_partners and not policy_path else {}
    source = read_policy(path, updated or None)
    exports = signing.create_reader_client().list_exports()
    if updated and not check:
        _save_regenerated_files(at, path, updated, current.name)
    policy = PolicyEditor(source.lines.document)
    other_coalitions = _fetch_other_coalition_exports(signing, current)
    assets = fetch_known_assets(at)
    project = find_dbt_project(path)
    member = next((AssetName.from_id(export.asset).member for export in exports.exports), None)
    # A policy that is shared with partners leaves the other assets to the organization's own policy.
    if member and source.policy.closed and not (has_partners and other_coalitions):
        elsewhere = {export.asset for _, export in other_coalitions}
        exports = _add_export_neighbors(exports, source.policy, assets, project, member, elsewhere)
    exports = add_direct_writers(exports, signing, path, policy, assets) if check or not yes else exports
    exports = _drop_assets_with_entries(_add_exposed_models(exports), policy)
    reviews = _build_export_reviews(exports, policy)
    for coalition, export in other_coalitions:
        # Decisions made with one group of partners aren't suggested for a different group.
        if 1 in (len(coalition.current_members), len(current.current_members)):
            _suggest_from_other_coalition(reviews, export, coalition.name)
    _leave_dbt_keys_undecided(reviews, project)
    reviews = [
        _add_rename_advice(review, exports, policy, project, path, is_shared=has_partners)
        for review in reviews
    ]
    out = Console()
    if not at.as_json:
        _print_unpublished_decisions(out, reviews, has_partners=has_partners)
    if check or not (yes or at.is_interactive):
        shadowed = list(find_shadowed_exports(source, assets))
        _report_undecided_exports(
            at,
            reviews,
            exports,
            _group_undecided_by_coalition(other_coalitions),
            shadowed,
            check=check,
            checks_all_coalitions=checks_all_coalitions,
        )
        return
    if yes:
        reviews = _limit_unattended_reviews(None if at.as_json else out, reviews, policy, current)
    for review in reviews:
        _review_export(None if at.as_json else out, review, policy, yes=yes)
    if not yes:
        _prompt_for_classes(out, exports, policy)
        exports = _drop_assets_with_entries(exports, policy)
    close_prompt = "Make the policy closed, so that an export without a `keep` allowlist stores nothing?"
    if not source.policy.closed and (yes or typer.confirm(close_prompt, default=True)):
        policy.close_data_class(OUTGOING)
    if not at.as_json:
        is_edited = policy.document.text != source.lines.document.text
        _print_review_summary(out, _build_export_reviews(exports, policy), exports, is_edited=is_edited)
    _write_policy_file(path, policy.document.text, source.lines.document.text)
    print_coalition_warnings(out, [] if at.as_json else list_build_problems(path, project, member))
    # The user has confirmed only the edits from this review. Any other unpublished edits in the file get the usual
    # confirmation prompt.
    _publish_unless_remote(at, path, yes=yes, accept_loss=_is_policy_active(source, current))
    if not at.as_json:
        _print_other_coalition_reminders(out, _group_undecided_by_coalition(other_coalitions))


def review_first_export(at: SigningOptions, name: str, path: Path, before_prompt: Callable[[], None]) -> bool:
    """Prompt for the first allowlist of one export, publish it, and return whether there is one now.

    The node must have no partners. Nothing happens if the file `path` has edits that would be published too.
    """
    signing = at.load_signing_context()
    current = signing.read_coalition_file()
    source = read_policy(path)
    if not _is_policy_active(source, current):
        return False
    exports = signing.create_reader_client().list_exports()
    policy = PolicyEditor(source.lines.document)
    reviews = [each for each in _build_export_reviews(exports, policy) if each.name == name and each.columns]
    if len(reviews) != 1:
        return False

    out = Console()
    review = _add_rename_advice(reviews[0], exports, policy, find_dbt_project(path), path, is_shared=False)
    before_prompt()
    _review_export(out, replace(review, is_compact=out.is_brief), policy, yes=False)
    if policy.document.text == source.lines.document.text:
        return False
    _write_policy_file(path, policy.document.text, source.lines.document.text)
    publish_project_policy(at, [path], None, yes=False, accept_loss=True)
    return "keep" in policy.find_entry(review.export.asset)


def _is_policy_active(source: PolicySource, current: CoalitionFile) -> bool:
    policies = get_epoch_policies(current, current.epochs[-1]).values()
    return any(compiles_to_policy(source, policy) for policy in policies)


def _publish_unless_remote(at: SigningOptions, path: Path, *, yes: bool, accept_loss: bool) -> None:
    if get_running_command().remote is None:
        publish_project_policy(at, [path], None, yes=yes, accept_loss=accept_loss)
        return
    show_lines(
        {"file": str(path), "published": False},
        at.as_json,
        f"Your decisions are saved in {path}. Nothing was published, because your token is read-only.",
        "Commit any changes, and ask the node's operator to run this command on the node's machine:",
        f"  comity policy publish --policy {quote_for_shell(path)}",
    )


def _is_only_exposed(export: ExportState) -> bool:
    return export.kind == "unplaced" and export.sign.startswith(
        (EXPOSURE_REASON_PREFIX, NEIGHBOR_REASON_PREFIX, WRITER_REASON_PREFIX)
    )


def _add_export_neighbors(
    exports: ExportsResponse,
    policy: Policy,
    assets: Collection[str],
    project: DbtProject,
    member: str,
    elsewhere: Collection[str],
) -> ExportsResponse:
    """Add the assets that are stored among exports, so that they are reported like the models that exposures read.

    `elsewhere` has the exports of the node's other coalitions.
    """
    models = (f"{member}/{table.asset}" for table in project.tables if not table.id.startswith("source."))
    listed = {*elsewhere, *exports.unclassified, *(export.asset for export in exports.exports)}
    names = map(AssetName.from_id, sorted({*assets, *models, *listed}.difference(exports.inactive)))
    paths = [name.path for name in names if name.member == member]
    entries = {path: policy.find_entry(f"{member}/{path}") for path in paths}
    neighbors = find_export_neighbors(entries, {table.asset: table.schema for table in project.tables})
    added = [
        ExportState(asset, "unplaced", [], sign=reason)
        for path, reason in neighbors.items()
        if (asset := f"{member}/{path}") not in listed
    ]
    return replace(exports, exports=[*exports.exports, *added])


def _leave_dbt_keys_undecided(reviews: list[_ExportReview], project: DbtProject) -> None:
    """Withdraw suggestions that would make a dbt model fail. A key may identify a person, so the user must decide."""
    keys = {table.asset: table.settings.key_columns for table in project.tables if table.settings}
    for review in reviews:
        names = keys.get(AssetName.from_id(review.export.asset).path, set())
        for column in review.columns:
            if column.decision in ("withhold", "mask") and filter_listed_columns([column.name], names):
                setting = "keep_personal" if column.is_personal else "keep"
                column.decision = UNDECIDED
                column.reason += (
                    ", but dbt uses it to match existing rows. Change the model, or type:"
                    f" {setting} {quote_for_shell(column.name)}"
                )


def _add_rename_advice(
    review: _ExportReview,
    exports: ExportsResponse,
    policy: PolicyEditor,
    project: DbtProject,
    path: Path,
    *,
    is_shared: bool,
) -> _ExportReview:
    """Point out an entry that is stricter than an export's first allowlist would be, and may have been its own."""
    asset = AssetName.from_id(review.export.asset)
    own = policy.find_entry(review.export.asset)
    if not review.columns or "keep" in own or review.export.kind == "listed":
        return review
    # A manifest that has the new name also shows which other models still exist.
    models = [f"{asset.member}/{table.asset}" for table in project.tables]
    kept = [column.name for column in review.columns if column.decision in ("keep", "plain")]
    existing = models if review.export.asset in models else []
    earlier = find_earlier_entries(
        review.export, kept, exports.exports, policy, existing, is_shared=is_shared
    )
    if earlier is None:
        return review
    patterns = {index: policy.document.values["assets"][index]["pattern"] for index in earlier.candidates}
    has_entry = own and not has_wildcard(own["pattern"])
    edit = (
        f"replace its entry in {path} with this one"
        if has_entry
        else f"add this as the first entry in {path}"
    )
    if earlier.safest is None:
        carry_over = [
            (
                f"It fits the entries for {', '.join(patterns.values())} (most likely first), which protect different"
                f" data. Copy the entry of its former name above the wildcard entries in {path}, change the copy's"
                f" pattern to */{asset.unescaped_path}, and then run `{exports.review} --yes`."
            )
        ]
    else:
        old = patterns.pop(earlier.safest)
        others = (
            f" If its former entry is instead one of {', '.join(patterns.values())}, copy that one."
            if patterns
            else ""
        )
        carry_over = [
            f"It best fits the entry for {old}.{others}",
            f"To carry over the entry for {old}, {edit}, and then run `{exports.review} --yes`:",
            *policy.copy_entry(earlier.safest, review.export.asset),
        ]
    advice = (
        f"{review.name} may be a renamed export. The suggested allowlist would export data that an entry protects.",
        *carry_over,
        "If it is a different export, write its `keep` list yourself, or review it in a terminal without --yes.",
        (
            f"If you no longer use the name {review.name}, retire it instead: give it an entry with only"
            f' `data_class = "{RETIRED}"` and `keep = []`.'
        ),
    )
    return replace(review, rename_advice=advice)


def _limit_unattended_reviews(
    out: Console | None, reviews: list[_ExportReview], policy: PolicyEditor, coalition: CoalitionFile
) -> list[_ExportReview]:
    """Return the reviews without the suggestions that would undo a person's decision, which `--yes` must not accept."""
    published = [old for epoch in coalition.epochs for old in get_epoch_policies(coalition, epoch).values()]
    limited: list[_ExportReview] = []
    renamed: list[_ExportReview] = []
    for review in (review for review in reviews if review.is_undecided):
        entry = policy.find_entry(review.export.asset)
        if "keep" in entry:
            for column in review.columns:
                if column.decision not in ("withhold", UNDECIDED):
                    column.reason = (
                        f"--yes doesn't extend an allowlist. To allow it, list it under `{column.decision}`"
                    )
                    column.decision = UNDECIDED
        elif is_entry_removed(review.export.asset, entry, published):
            if out is not None:
                out.print(
                    f"Skipped {review.name}, because its entry or allowlist was removed. To export it again,"
                    " restore the entry, or review it in a terminal without --yes."
                )
            continue
        elif review.rename_advice:
            renamed.append(review)
        limited.append(review)
    # After two renames, the name in between is reported too, so the one that ran last comes first.
    if renamed:
        renamed.sort(key=lambda review: review.export.noted_at, reverse=True)
        advice = (line for review in renamed for line in review.rename_advice)
        raise _RenamedExportError("\n".join(("No decisions were saved.", *advice)))
    return limited


def _add_exposed_models(exports: ExportsResponse) -> ExportsResponse:
    """Treat the models that exposures read as unclassified. Only a person can decide whether they are exports."""
    unclassified = dict(exports.unclassified)
    for export in filter(_is_only_exposed, exports.exports):
        unclassified[export.asset] = [column.name for column in export.columns if column.is_personal]
    return replace(exports, unclassified=unclassified)


def _drop_assets_with_entries(exports: ExportsResponse, policy: PolicyEditor) -> ExportsResponse:
    """Return a copy of the node's report on exports, without the assets that the user has classified locally.

    The report, `exports`, includes a list of unclassified assets. An asset is removed from that list if the local
    policy file has an entry for it. Entries with wildcards don't count.
    """

    def drop_decided(assets: dict[str, list[str]]) -> dict[str, list[str]]:
        return {
            asset: columns
            for asset, columns in assets.items()
            if not (entry := policy.find_entry(asset))
            or is_default_entry(entry["pattern"], entry["data_class"])
        }

    # In an open policy, `comity init` writes an exact entry for every asset with personal columns, unreviewed.
    unread = drop_decided(exports.unread) if policy.document.values.get("closed") else exports.unread
    return replace(exports, unclassified=drop_decided(exports.unclassified), unread=unread)


def _describe_unclassified(exports: ExportsResponse, asset: str) -> str:
    name = AssetName.from_id(asset).unescaped_path
    columns = exports.unclassified[asset]
    for export in exports.exports:
        if export.asset == asset:
            personal = f", and it has personal columns ({format_truncated_list(columns)})" if columns else ""
            return f"{name} is unclassified: {export.sign}{personal}."
    return (
        f"{name} is unclassified: its step handles personal columns ({format_truncated_list(columns)}), and it has no"
        " downstream readers."
    )


def _prompt_for_classes(out: Console, exports: ExportsResponse, policy: PolicyEditor) -> None:
    for asset in exports.unclassified:
        out.print("", _describe_unclassified(exports, asset))
        answer = ""
        while answer not in (OUTGOING, "internal", "skip"):
            question = f"Type {OUTGOING} if the asset is an export, internal if it is not, or skip"
            answer = str(typer.prompt(question, default="skip")).strip()
        if answer != "skip":
            policy.set_data_class(asset, answer)
        if answer == OUTGOING:
            out.print(f"To allowlist its columns, run the asset once and then run: {exports.review}")


def _save_regenerated_files(at: SigningOptions, path: Path, texts: dict[Path, str], coalition: str) -> None:
    if path.exists():
        _replace_outdated_files(at, path, texts)
    else:
        write_missing_policy_files(path.parent, {file.name: text for file, text in texts.items()})
    if not at.as_json:
        Console().print(
            f"{path} now contains the active rules for {coalition}. If you edit it, propose your changes with:",
            f"  comity policy publish --coalition {quote_for_shell(coalition)}",
        )


def _replace_outdated_files(at: SigningOptions, path: Path, texts: dict[Path, str]) -> None:
    """Write regenerated files over the existing ones, and back up those that would lose comments or Cedar rules."""
    for file, text in texts.items():
        old = decode_text(read_file(file, FILE_BYTES_MAX)[0], str(file)) if file.exists() else ""
        if old == text and file.exists():
            continue
        lost = [line for line in old.splitlines() if "#" in line and line not in text]
        if old and (lost or file != path):
            backup = file.with_name(f"{file.name}.bak")
            write_file(backup, old.encode(), mode=stat.S_IMODE(file.stat().st_mode))
            if not at.as_json:
                Console().print(f"The previous {file.name} is saved as {backup}.")
        if file != path:
            write_file(file, text.encode(), mode=stat.S_IMODE(path.stat().st_mode))
    _write_policy_file(path, texts[path], "")


def _fetch_other_coalition_exports(
    signing: SigningContext, current: CoalitionFile
) -> list[tuple[CoalitionFile, ExportState]]:
    """Fetch the exports of the node's other coalitions.

    These matter because a column is exported only if every coalition allows it.
    """
    exports: list[tuple[CoalitionFile, ExportState]] = []
    for other in list_active_coalition_files(signing.home):
        if other.coalition == current.coalition:
            continue
        with suppress(NodeError):
            exports += (
                (other, export)
                for export in signing.with_coalition(other.coalition)
                .create_reader_client()
                .list_exports()
                .exports
            )
    return exports


def _suggest_from_other_coalition(
    reviews: list[_ExportReview], other_export: ExportState, coalition: str
) -> None:
    """Suggest keeping, masking, or withholding columns to match another coalition's decisions for the same export.

    Keeping a personal column is never suggested, because the user must choose that explicitly.
    """
    states = (
        {column.name: column.state for column in other_export.columns}
        if other_export.kind == "listed"
        else {}
    )
    matching_reviews = (review for review in reviews if review.export.asset == other_export.asset)
    for column in (column for review in matching_reviews for column in review.columns):
        state = states.get(column.name, UNDECIDED)
        if state == UNDECIDED:
            continue
        if state == "withheld":
            column.decision, column.reason = "withhold", f"same as in {coalition}"
        elif state == "kept" and guess_special_category(column.name):
            continue
        elif state == "kept" and not column.is_personal:
            column.decision, column.reason = "keep", f"same as in {coalition}"
        elif state == "replaced":
            column.decision, column.reason = (
                "mask",
                f"exported with empty values; {coalition} also replaces its values",
            )
        else:
            column.decision, column.reason = (
                "withhold",
                f"to match {coalition}, type: {_SETTINGS_BY_STATE[state]} {quote_for_shell(column.name)}",
            )


def _print_unpublished_decisions(out: Console, reviews: list[_ExportReview], *, has_partners: bool) -> None:
    decided = (review for review in reviews if not review.is_undecided)
    names = [review.name for review in decided if review.export.is_undecided]
    if not names:
        return
    out.print(
        f"The policy file contains decisions for {format_truncated_list(names)}, but they are not active yet."
    )
    if has_partners:
        out.print(
            "  If you have already proposed them, check who still needs to sign: comity coalition proposals"
        )
    out.print("  To publish them, run: comity policy publish")


def _group_undecided_by_coalition(
    other_coalitions: list[tuple[CoalitionFile, ExportState]],
) -> dict[str, list[str]]:
    """Return the closed exports that still have undecided columns in the node's other coalitions, by coalition name.

    A column is undecided if that coalition's active policy doesn't list the column, or keeps it even though it is
    personal.
    """
    undecided = defaultdict[str, list[str]](list)
    for coalition, export in other_coalitions:
        if export.is_undecided and export.kind != "open":
            undecided[coalition.name].append(AssetName.from_id(export.asset).unescaped_path)
    return undecided


def _print_other_coalition_reminders(out: Console, undecided: dict[str, list[str]]) -> None:
    for name, assets in undecided.items():
        review = f"{REVIEW_COMMAND} --coalition {quote_for_shell(name)}"
        out.print(
            f"The policy for {name} has undecided columns in {format_truncated_list(assets)}. To review them, run:",
            f"  {review}",
        )


def _build_export_reviews(exports: ExportsResponse, policy: PolicyEditor) -> list[_ExportReview]:
    return [
        replace(
            _build_export_review(export, policy),
            filter_advice=tuple(list_filter_advice(export, policy)),
            subject=propose_subject(export, policy),
        )
        for export in exports.exports
        if not _is_only_exposed(export)
    ]


def _build_export_review(export: ExportState, policy: PolicyEditor) -> _ExportReview:
    entry = policy.find_entry(export.asset)
    lacks_entry = export.kind == "unplaced" and (
        not entry or is_default_entry(entry["pattern"], entry["data_class"])
    )
    is_internal = (
        export.kind == "unplaced" and not lacks_entry and entry["data_class"] in ("internal", EXCEPTION)
    )
    if is_internal or entry.get("keep") == ["*"]:
        return _ExportReview(export, [], lacks_entry=False, lacks_allowlist=False)

    def is_undecided(column: ExportColumn) -> bool:
        settings = _PERSONAL_COLUMN_SETTINGS if column.is_personal else ("keep", *_PERSONAL_COLUMN_SETTINGS)
        is_listed = any(filter_listed_columns([column.name], entry.get(setting, ())) for setting in settings)
        return column.state == UNDECIDED and not is_listed

    # The suggestion for a column also depends on the table's other columns.
    shapes = [column.shape or ColumnShape(column.name, "text", 0, 0) for column in export.columns]
    proposals = propose_column_decisions(
        export.asset, shapes, [column.name for column in export.columns if column.is_personal]
    )
    proposals |= propose_plain_for_flags(export.columns, policy.document.values)
    columns = [
        _UndecidedColumn(
            column.name,
            column.sources,
            _describe_column_values(column),
            column.is_personal,
            proposals[column.name].decision,
            proposals[column.name].reason
            if column.shape or proposals[column.name].decision != UNDECIDED
            else _NOT_RUN_REASON,
        )
        for column in filter(is_undecided, export.columns)
    ]
    names = [column.name for column in export.columns]
    is_fully_withheld = bool(names) and filter_listed_columns(names, entry.get("withhold", ())) == names
    return _ExportReview(
        export, columns, lacks_entry, "keep" not in entry and not export.is_unseen, is_fully_withheld
    )


def _describe_column_values(column: ExportColumn) -> str:
    if column.has_stopped:
        return "contains personal data, which stopped the last run"
    return column.shape.describe() if column.shape else "not seen"


def _report_undecided_exports(
    at: SigningOptions,
    reviews: list[_ExportReview],
    exports: ExportsResponse,
    other_coalitions: dict[str, list[str]],
    shadowed: list[FileWarning],
    *,
    check: bool,
    checks_all_coalitions: bool,
) -> None:
    undecided = [review for review in reviews if review.is_undecided]
    rows = [
        {
            "asset": review.export.asset,
            "lacks_entry": review.lacks_entry,
            "lacks_list": review.lacks_allowlist,
            "columns": list(map(asdict, review.columns)),
        }
        for review in undecided
    ]

    def print_result(out: Console) -> None:
        print_coalition_warnings(out, shadowed)
        for review in undecided:
            _print_export_review(out, review)
        _print_review_summary(out, reviews, exports, is_edited=False)
        _print_other_coalition_reminders(out, other_coalitions)
        if undecided and not check:
            out.print(
                "No decisions were saved. Run the command in a terminal, or use --yes to accept the suggestions."
            )

    value = {
        "undecided": rows,
        "unread": exports.unread,
        "elsewhere": other_coalitions,
        "unclassified": exports.unclassified,
        "inactive": exports.inactive,
        "warnings": shadowed,
        "stored_data_warnings": [warning for export in exports.exports for warning in export.warnings],
    }
    print_output(value, at.as_json, print_result)
    if undecided or (check and exports.unclassified) or (other_coalitions and checks_all_coalitions):
        raise typer.Exit(NEGATIVE)


def _format_subject(review: _ExportReview) -> str:
    return f"subject = {quote_toml_string(review.subject)}"


def _print_export_review(out: Console, review: _ExportReview) -> None:
    heading = [] if review.is_compact else ["", review.name]
    for line in (*heading, *review.rename_advice, *review.filter_advice):
        out.print(line)
    if review.subject and not review.is_compact:
        out.print(f"Suggested, so that `comity why --subject` can search it: {_format_subject(review)}")
    if review.lacks_entry:
        out.print(
            f"This asset looks like an export ({review.export.sign}), but has no policy entry of its own."
        )
    if len(review.columns) > _TABLE_ROWS_MAX:
        _print_column_groups(out, review.columns)
        return
    cells = {
        "COLUMN": [column.name for column in review.columns],
        "SOURCES": [format_truncated_list(column.sources) or "-" for column in review.columns],
        "VALUES": [column.values for column in review.columns],
        "SUGGESTION": [f"{column.decision}: {column.reason}" for column in review.columns],
    }
    if out.is_brief and not any(column.sources for column in review.columns):
        del cells["SOURCES"]
    if review.is_compact:
        del cells["VALUES"]
    empty_message = (
        "The step does not return a table."
        if review.export.is_unseen
        else "The asset's columns are not known yet. Run it once first."
    )
    print_table(
        out, list(cells), zip(*cells.values(), strict=True), empty_message, width_max=_TABLE_WIDTH_MAX
    )


def _print_column_groups(out: Console, columns: list[_UndecidedColumn]) -> None:
    """Print a wide export's columns, grouped by suggestion and by the input that has columns with the same names."""
    groups = defaultdict[tuple[str, str, str], list[str]](list)
    for column in columns:
        matches = [
            re.fullmatch(rf"(.+)\.{re.escape(column.name)}( \(.*\))?", name) for name in column.sources
        ]
        if all(matches):
            inputs = [match.expand(r"\1\2") for match in matches if match]
            groups[column.decision, column.reason, format_truncated_list(inputs)].append(column.name)
        else:
            text = f"{column.name} (from {format_truncated_list(column.sources)})"
            groups[column.decision, column.reason, ""].append(text)
    out.print(f"{len(columns)} columns, grouped by suggestion. To see each column's values, use --json.")
    for (decision, reason, origin), names in sorted(groups.items()):
        source = f" from {origin}" if origin else ""
        out.print(f"{decision}, {format_count(len(names), 'column')}{source}: {reason}")
        out.print(*(f"  {line}" for line in wrap(", ".join(names), _GROUP_WIDTH, break_long_words=False)))


def _print_stored_data_warnings(out: Console, exports: ExportsResponse) -> None:
    """Warn about exports whose stored data may contain what the policy withholds from future runs."""
    for export in exports.exports:
        withholds = any(column.state in ("withheld", "replaced") for column in export.columns)
        for warning in (w for w in export.warnings if withholds or w["code"] != "no_record"):
            message = warning["message"]
            if warning["code"] == "inspection_failed" and export.kind == "unlisted":
                # The full message would list every column, and advise running this review.
                name = AssetName.from_id(export.asset).unescaped_path
                message = (
                    f"The stored data of {name} failed its check, and the export has no active allowlist yet."
                )
            out.print(f"Warning: {message} {warning['advice']}")


def _print_missing_subjects(out: Console, reviews: list[_ExportReview]) -> None:
    """Suggest a `subject` for the exports that have no other decision left, and so aren't reviewed."""
    for review in reviews:
        if review.subject and not review.is_undecided and review.export.kind != "unplaced":
            out.print(
                f"`comity why --subject` can't search {review.name}. If its rows are about people, add this to its"
                f" entry: {_format_subject(review)}"
            )


def _print_review_summary(
    out: Console, reviews: list[_ExportReview], exports: ExportsResponse, *, is_edited: bool
) -> None:
    # After an edit, the result is the change that is about to be published.
    print_status = out.print_details if is_edited else out.print
    _print_stored_data_warnings(out, exports)
    for review in (review for review in reviews if review.export.own_writes):
        out.print(
            f"{review.name} appears to write or upload data directly:"
            f" {format_truncated_list(review.export.own_writes)}."
        )
    _print_missing_subjects(out, reviews)
    for review in (review for review in reviews if review.is_fully_withheld):
        out.print(
            f"{review.name} will fail, because the policy withholds all of its columns."
            f" {ALL_WITHHELD_FIX.removesuffix('.')}."
        )
    for asset in exports.unclassified:
        out.print(_describe_unclassified(exports, asset))
    if exports.unclassified:
        out.print(
            f'Add an exact entry for each unclassified asset, with data_class = "{OUTGOING}" or "internal".'
        )
    for asset, columns in exports.unread.items():
        if asset in exports.unclassified:
            continue
        description = (
            f"{unescape_asset_names(asset)} has personal columns ({format_truncated_list(columns)}),"
            " and no governed step reads it"
        )
        out.print(
            f'{description}. If it is sent outside your organization, set data_class = "{OUTGOING}" in its entry.'
        )
    if exports.inactive:
        names = format_truncated_list([AssetName.from_id(asset).unescaped_path for asset in exports.inactive])
        out.print(
            "Skipped these assets as deleted or renamed, because their entries were removed or retired:"
            f' {names}. To export one again, add an entry for it with data_class = "{OUTGOING}".'
        )
    undecided = [review.name for review in reviews if review.is_undecided]
    if undecided or exports.unclassified:
        print_status(
            "If you have deleted an asset from your project but this command still reports it, mark it as"
            " retired: add an exact entry for it above the wildcard entries, containing only"
            f' data_class = "{RETIRED}" and keep = []. Then publish the policy. This does not apply to'
            " assets that still exist."
        )
    if undecided:
        out.print(f"Undecided: {format_truncated_list(undecided)}. A closed export omits undecided columns.")
    elif not any(review.export.columns or review.export.is_unseen for review in reviews):
        out.print("No exports have run yet. Run your pipeline once, then rerun this command.")
    else:
        print_status(
            "There are no undecided columns in the exports that have run. Future runs will warn you if"
            " another asset appears to export data."
        )


def _review_export(out: Console | None, review: _ExportReview, policy: PolicyEditor, *, yes: bool) -> None:
    if not review.is_undecided:
        return
    if out is not None:
        _print_export_review(out, review)
    if review.rename_advice and not typer.confirm(f"Is {review.name} a different export?", default=False):
        return
    if review.lacks_entry:
        is_export = yes or typer.confirm(f"Is {review.name} sent outside your organization?", default=True)
        policy.set_data_class(
            review.export.asset,
            next(iter(policy.document.values.get("closed", ())), OUTGOING) if is_export else "internal",
        )
        if not is_export:
            return
    if not review.export.columns:
        return
    if out is not None and not yes and not _prompt_for_column_decisions(out, review):
        return
    columns_by_setting = defaultdict[str, list[str]](list)
    for column in (column for column in review.columns if column.decision != UNDECIDED):
        for setting in ("keep", "plain") if column.decision == "plain" else (column.decision,):
            columns_by_setting[setting].append(column.name)
    if columns_by_setting or (review.lacks_allowlist and review.export.kind != "unlisted"):
        policy.add_column_decisions(review.export.asset, columns_by_setting)
        if review.subject:
            policy.set_subject(review.export.asset, review.subject)


def _prompt_for_column_decisions(out: Console, review: _ExportReview) -> bool:
    """Prompt for changes to an export's column decisions, and return `True` if accepted or `False` if skipped."""
    while answer := str(typer.prompt(_ACTION_PROMPT, default="", show_default=False)).strip():
        if answer == "skip":
            return False
        if problem := _apply_typed_decision(review, answer):
            out.print(problem)
        else:
            _print_export_review(out, review)
    return True


def _apply_typed_decision(review: _ExportReview, answer: str) -> str:
    """Apply user input such as `keep ward days` to an export's columns.

    Return an error message if the input is invalid, or an empty string otherwise.
    """
    try:
        decision, *arguments = shlex.split(answer)
    except ValueError:
        return "Missing closing quotation mark."
    names = [argument.removesuffix(",") for argument in arguments]
    known = [column.name for column in review.columns]
    if decision not in _DECISIONS or not names:
        return 'Type an action followed by column names, for example: keep ward "Length of stay"'
    if unknown := [name for name in names if not filter_listed_columns([name], known)]:
        return (
            f"There is no undecided column named {format_truncated_list(unknown)}. To change an earlier decision, edit"
            " the policy file."
        )
    chosen = [column for column in review.columns if filter_listed_columns([column.name], names)]
    personal = [column.name for column in chosen if column.is_personal]
    if decision == "keep" and personal:
        return (
            f"Cannot use keep for columns classified as personal: {format_truncated_list(personal)}. Choose mask,"
            " keep_personal, or plain instead."
        )
    for column in chosen:
        column.decision, column.reason = (
            decision,
            "exported with empty values" if decision == "mask" else "your choice",
        )
    return ""


def _write_policy_file(path: Path, text: str, previous_text: str) -> None:
    """Overwrite a policy file in UTF-8, preserving its line endings and any UTF-8 byte order mark.

    If the new text is invalid, the original content is restored.
    """
    if text == previous_text:
        return
    path = path.resolve()
    original = path.read_bytes()
    mode = stat.S_IMODE(path.stat().st_mode)
    overwrite_toml_file(path, text)
    try:
        read_policy(path)
    except ComityError:
        write_file(path, original, mode=mode)
        raise
