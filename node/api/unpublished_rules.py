"""Warns about or refuses a step whose project has unpublished policy changes (`rules_not_published`).

The module compares the policy files in the project with the coalition's active policy. It also finds output names
that look like typos. The step sends the text of its policy files, so this module opens no files.
"""

from __future__ import annotations

import shlex
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

from comity.node.client.delivery_schemas import DBT_ORCHESTRATOR
from comity.node.client.export_schemas import REVIEW_COMMAND
from comity.node.client.problems import LISTED_NAMES_MAX
from comity.node.client.step_schemas import CodedReason, ProjectPolicyFiles, StepRequest
from comity.node.coalition.governance_files import PolicySource, read_policy
from comity.node.coalition.policy_mistakes import require_member_prefixes, require_unshadowed_settings
from comity.node.coalition.protections import GOVERN_PHRASE, PolicyComparison
from comity.node.coalition.shadowed_exports import find_bypassed_filters
from comity.node.coalition.typo_warnings import AssetTypo, AssetTypoDetector
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import CoalitionCoverage
from comity.node.core.crossings import iter_cross_coalition_inputs
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.exports import is_export
from comity.node.derived_state.filter_lists import find_filter_list_obligations, get_filter_list_ids
from comity.node.derived_state.versions import list_latest_versions
from comity.node.intents.drafting.credentials_and_tickets import PREVIEW_PREFIX, predict_environment
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import Epoch, Policy
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.verified import has_body_type

REMEMBERED_WARNINGS_MAX: Final = 1_024
"""The number of warnings from recent runs that the node remembers in order to avoid repeating them."""
_LISTED_ASSETS_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class _UnpublishedEdit:
    """A policy in a project's files that differs from the coalition's active policy.

    The `comparison` field describes the differences. It is `None` if the project's policy has an error or is merely an
    older published version. The `unavailable` field is an unavailable coalition that the policy may belong to.
    """

    problem: str
    fix: str
    may_stop: bool = False
    comparison: PolicyComparison | None = None
    unavailable: CoalitionCoverage | None = None


class ProjectPolicyChecker:
    """Checks that a step does not run under different rules than the ones in its author's project."""

    def __init__(self) -> None:
        self._similar_names: dict[bytes, AssetTypoDetector] = {}
        self._reported_warnings = deque[int](maxlen=REMEMBERED_WARNINGS_MAX)

    def check_step(
        self, core: CoalitionCore, step: StepRequest, *, is_audit_mode: bool
    ) -> tuple[list[str], list[CodedReason]]:
        """Check a step's project for unpublished rules, and return warnings to log and causes for refusing the step.

        Unpublished rules cause a refusal only if all of these are true:

        - The step is not in a preview.
        - The coalition has a single member.
        - The rules contain an error, or they add protection to one of the step's outputs. If the step writes or reads
          an export, protection for any asset upstream of the step counts too.

        In audit mode, each refusal is also returned as a warning, and the caller must not enforce it.

        Some steps submit a follow-up intent after they have run. The check is skipped for such an intent.

        Raises:
            `RequestRefusedError`: with the code `governance_missing`, instead of returning a cause, if the rules may be
                those of an unavailable coalition.
        """
        if step.follows:
            return [], []
        edits = list(_find_unpublished_edits(core, step.policies))
        warnings = [f"{edit.problem}. {edit.fix}." for edit in edits]
        # Audit mode doesn't depend on an unavailable coalition, whose warning is already listed.
        blocking_edits = [
            edit for edit in edits if edit.may_stop and not (is_audit_mode and edit.unavailable)
        ]
        if blocking_edits and predict_environment(core, step.credential, step.ticket).startswith(
            PREVIEW_PREFIX
        ):
            return warnings, []
        causes: list[CodedReason] = []
        for edit in blocking_edits:
            causes += _iter_refusal_causes(core, step, edit, is_audit_mode=is_audit_mode)
        if is_audit_mode:
            warnings += (
                f"Outside audit mode, this step would be refused. {each.message}." for each in causes
            )
        return warnings, causes

    def check_output_names(
        self, core: CoalitionCore, step: StepRequest
    ) -> tuple[list[str], list[CodedReason]]:
        """Return warnings about outputs that almost match a stricter entry, and a cause for each mistyped export."""
        if step.follows:
            return [], []
        warnings: list[str] = []
        causes: list[CodedReason] = []
        for typo in self._iter_typos(core, step):
            # `comity export` sends nothing without an allowlist anyway.
            if typo.escapes_export and step.route is None and not _is_other_asset(core, step, typo):
                message = typo.message.removesuffix(".")
                causes.append(CodedReason("export_unplaced", {"asset": typo.asset}, message=message))
            else:
                warnings.append(typo.message)
        return warnings[:LISTED_NAMES_MAX], causes[:LISTED_NAMES_MAX]

    def filter_new_warnings(self, step: StepRequest, warnings: list[str]) -> list[str]:
        """Return the warnings that are not already in the step's log.

        Only Dagster shares one log among the steps of a run, so for other orchestrators every warning is returned.
        """
        return self.filter_run_warnings(step.run, warnings) if step.orchestrator == "dagster" else warnings

    def filter_run_warnings(self, run: str, warnings: list[str]) -> list[str]:
        """Return the warnings that no earlier step of a run has received."""
        new = [text for text in warnings if hash((run, text)) not in self._reported_warnings]
        self._reported_warnings.extend(hash((run, text)) for text in new)
        return new

    def _iter_typos(self, core: CoalitionCore, step: StepRequest) -> Iterator[AssetTypo]:
        policies = (
            stored_policy
            for coalition in core.coalitions.list_active_cores()
            for stored_policy in coalition.policies
        )
        self._similar_names = {
            stored_policy.digest: self._similar_names.get(stored_policy.digest)
            or AssetTypoDetector(stored_policy.policy)
            for stored_policy in policies
        }
        for asset in _list_output_assets(core, step):
            typos = [typo for names in self._similar_names.values() for typo in names.iter_typos(asset)]
            if typos and not any(names.has_exact_entry(asset) for names in self._similar_names.values()):
                yield typos[0]


def _is_other_asset(core: CoalitionCore, step: StepRequest, typo: AssetTypo) -> bool:
    """Check whether there are signs that an output is an ordinary table whose name only resembles an export's."""
    names = {each.asset for each in step.inputs} | {each.asset for each in step.outputs}
    if typo.intended in {resolve_asset_id(core, name) for name in names}:
        return True
    # A pipeline may build `customer` before it first builds the export `customers` from it.
    is_plural = typo.asset.removesuffix("s") == typo.intended.removesuffix("s")
    read = {output.asset for output in step.outputs if output.has_reader}
    return is_plural and typo.asset in {resolve_asset_id(core, name) for name in read}


def _list_output_assets(core: CoalitionCore, step: StepRequest) -> list[str]:
    return [resolve_asset_id(core, name) for name in sorted({output.asset for output in step.outputs})]


def _iter_refusal_causes(
    core: CoalitionCore, step: StepRequest, edit: _UnpublishedEdit, *, is_audit_mode: bool
) -> Iterator[CodedReason]:
    may_send = _may_send_export(core, step, edit, is_audit_mode=is_audit_mode)
    if not (step.outputs or may_send):
        return
    effect = "Comity cannot determine what the changes would withhold"
    if edit.comparison is not None:
        effects = _describe_added_protections(core, step, edit.comparison, may_send=may_send)
        effect = ". ".join(islice(effects, _LISTED_ASSETS_MAX))
    if effect and edit.unavailable is not None:
        raise edit.unavailable.build_unavailable_error()
    if effect:
        yield CodedReason("rules_not_published", message=f"{edit.problem}. {effect}. {edit.fix}")


def _may_send_export(
    core: CoalitionCore, step: StepRequest, edit: _UnpublishedEdit, *, is_audit_mode: bool
) -> bool:
    """Check whether a step writes or reads an asset that is an export, or that the edit would make one."""
    # Asset checks and dbt tests send nothing.
    if not step.outputs and (step.checks or step.orchestrator == DBT_ORCHESTRATOR):
        return False
    audit_mode = core.read_audit_mode()
    inputs = [resolve_asset_id(core, each.asset) for each in step.inputs]
    for asset in {*inputs, *_list_output_assets(core, step)}:
        entry = edit.comparison.after.find_entry(asset) if edit.comparison else None
        is_sent = is_export(core, asset) or (entry is not None and entry.export is not None)
        if is_sent and (is_audit_mode or not audit_mode.covers(asset)):
            return True
    return False


def _collect_upstream_assets(core: CoalitionCore, step: StepRequest) -> set[str]:
    """Return the IDs of a step's inputs, and of all assets in the lineage of their latest versions."""
    realm = predict_environment(core, step.credential, step.ticket)
    slots = {(resolve_asset_id(core, read.asset), read.partition) for read in step.inputs}
    assets = {asset for asset, _ in slots}
    pending = [pair for slot in slots for pair in list_latest_versions(core, *slot, realm)]
    visited: set[bytes] = set()
    while pending:
        coalition, version = pending.pop()
        if version.id in visited:
            continue
        visited.add(version.id)
        assets.add(version.body.asset)
        inputs = coalition.record_set.get_all(version.body.inputs, MaterializationRecord)
        pending += ((coalition, each) for each in inputs)
        for _, crossed in iter_cross_coalition_inputs(coalition, version):
            pending += coalition.coalitions.find_versions_in_slot(crossed)
    return assets


def _describe_added_protections(
    core: CoalitionCore, step: StepRequest, comparison: PolicyComparison, *, may_send: bool
) -> Iterator[str]:
    inherited = comparison.find_newly_assigned_classes(
        resolve_asset_id(core, name) for name in {read.asset for read in step.inputs}
    )
    outputs = _list_output_assets(core, step)
    patterns = {entry.pattern for entry in map(comparison.after.find_entry, outputs) if entry is not None}
    for export, message in find_bypassed_filters(comparison.before, comparison.after):
        if export.pattern in patterns:
            yield message
    # Stricter limits on a list protect the outputs that are filtered with it.
    bundles = [bundle for coalition in core.coalitions.list_active_cores() for bundle in coalition.policies]
    filters = (
        each
        for bundle in bundles
        for asset in outputs
        for each in find_filter_list_obligations(bundle, asset)
    )
    lists = get_filter_list_ids(core, filters)
    upstream = _collect_upstream_assets(core, step) if may_send else set[str]()
    for asset in sorted(lists.difference(outputs, upstream)):
        if phrases := comparison.list_tightened_list_limits(asset):
            yield f"For {format_local_asset_name(core, asset)}, the changes would: {'; '.join(phrases)}"
    for asset in (*outputs, *sorted(upstream.difference(outputs))):
        phrases = [phrase for phrase in comparison.list_gained_protections(asset) if phrase != GOVERN_PHRASE]
        if not phrases and asset in outputs:
            phrases = comparison.list_inherited_protections(inherited, asset)
        if phrases:
            yield f"For {format_local_asset_name(core, asset)}, the changes would: {'; '.join(phrases)}"


def _find_unpublished_edits(
    core: CoalitionCore, policies: Sequence[ProjectPolicyFiles]
) -> Iterator[_UnpublishedEdit]:
    # A developer's node loads and adapts the project's rules automatically.
    if not policies or get_default_environment(core).startswith(PREVIEW_PREFIX):
        return
    folders = {texts.coalition for texts in policies}
    for texts in policies:
        cores = [
            coalition
            for coalition in core.coalitions.list_active_cores()
            if texts.coalition == (coalition.name if coalition.name in folders else "")
        ]
        if cores and (edit := _compare_with_published(texts, cores)):
            yield edit if texts.coalition else _attribute_to_unavailable(edit, texts.path, cores, folders)


def _attribute_to_unavailable(
    edit: _UnpublishedEdit, path: str, cores: Sequence[CoalitionCore], folders: set[str]
) -> _UnpublishedEdit:
    """If the project's main policy may belong to an unavailable coalition, report that instead of an edit.

    Publishing the policy in one of the available coalitions, `cores`, would replace that coalition's own rules.
    """
    has_own = any(core.is_sole_member for core in cores)
    for coalition in cores[0].coalitions.unavailable:
        if coalition.name not in folders and not (coalition.has_partners and has_own):
            problem = (
                f"The policy in {path} can't be checked while the coalition {coalition.name} is unavailable"
            )
            fix = "Run `comity node doctor` to find out how to repair it"
            return replace(edit, problem=problem, fix=fix, unavailable=coalition)
    return edit


def _compare_with_published(
    texts: ProjectPolicyFiles, cores: Sequence[CoalitionCore]
) -> _UnpublishedEdit | None:
    """Describe how a project's policy differs from the published policy, or return `None` if they are the same.

    `cores` lists the coalitions in which the policy may have been published. This organization's single-member
    coalition, if listed, is compared first.
    """
    source = _compile_policy(texts.path, tuple(texts.files.items()))
    cores = sorted(cores, key=lambda core: not core.is_sole_member)
    if isinstance(source, str):
        return _describe_invalid_policy(texts, source, cores[0])
    if any(
        source.policy.is_same_as(stored_policy.policy) for core in cores for stored_policy in core.policies
    ):
        return None
    # A file that changed after the last publication counts as an edit, even if it restores earlier rules.
    for core in (core for core in cores if texts.changed_at <= core.record_set.epoch.body.started):
        epochs = core.record_set.epochs.values()
        earlier = (policy for epoch in epochs for policy in _get_epoch_policies(core, epoch.body).values())
        if any(source.policy.is_same_as(policy) for policy in earlier):
            problem = (
                f"The policy in {texts.path} is out of date, because {core.name} has published a newer"
                " version"
            )
            if not core.is_sole_member:
                review = f"{REVIEW_COMMAND} --coalition {shlex.quote(core.name)}"
                return _UnpublishedEdit(problem, f"To update the file, run `{review}`")
            return _UnpublishedEdit(
                problem,
                "Update the project's policy, or revert to the project's version with"
                f" `{_format_publish_command(core)}`",
            )
    cores_with_policy = (
        core for core in cores if source.name in _get_epoch_policies(core, core.record_set.epoch.body)
    )
    core = next(cores_with_policy, cores[0])
    try:
        # A comparison wouldn't show what such a setting was meant to withhold.
        require_unshadowed_settings(source)
        require_member_prefixes(source, core.record_set.epoch.members.values())
    except ConfigError as exc:
        return _describe_invalid_policy(texts, str(exc), core)
    empty = msgspec.structs.replace(source.policy, assets=(), releases=())
    published_policy = _get_epoch_policies(core, core.record_set.epoch.body).get(source.name, empty)
    problem = f"The policy in {texts.path} has unpublished changes"
    fix = f"Run `{_format_publish_command(core)}`"
    if not core.is_sole_member:
        fix += " if the changes have not been proposed yet, and ask your partners to sign them"
    return _UnpublishedEdit(
        problem, fix, core.is_sole_member, PolicyComparison(published_policy, source.policy)
    )


def _describe_invalid_policy(texts: ProjectPolicyFiles, error: str, core: CoalitionCore) -> _UnpublishedEdit:
    problem = f"The policy in {texts.path} is not active because it has an error: {error.removesuffix('.')}"
    fix = f"Fix the error and run `{_format_publish_command(core)}`"
    return _UnpublishedEdit(problem, fix, core.is_sole_member)


@lru_cache(maxsize=16)
def _compile_policy(path: str, files: tuple[tuple[str, str], ...]) -> PolicySource | str:
    """Compile a policy from the text of its files, or return the error message if the policy is invalid."""
    try:
        source = read_policy(Path(path), {Path(name): text for name, text in files})
        source.require_valid_rules()
    except ConfigError as exc:
        return str(exc)
    return source


def _get_epoch_policies(core: CoalitionCore, epoch: Epoch) -> dict[str, Policy]:
    records = filter(
        None, (core.record_set.find_by_body_digest("policy", digest) for digest in epoch.policies)
    )
    return {
        stored_policy.record.header.name: stored_policy.body
        for stored_policy in records
        if has_body_type(stored_policy, Policy)
    }


def _format_publish_command(core: CoalitionCore) -> str:
    is_default = [other for other in core.coalitions.list_active_cores() if other.is_sole_member] == [core]
    return "comity policy publish" + ("" if is_default else f" --coalition {shlex.quote(core.name)}")
