"""Warns or refuses a step whose project has unpublished rules (`rules_not_published`); warns of mistyped outputs.

It compares the project's rules with the rules in force. The step sends the texts: no file is opened here.
"""

from __future__ import annotations

import shlex
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

from comity.node.client.problems import NAMED_MAX
from comity.node.client.step_schemas import CodedReason, ProjectPolicyFiles, StepRequest
from comity.node.coalition.governance_files import PolicySource, read_policy
from comity.node.coalition.protections import GOVERN, PolicyComparison
from comity.node.coalition.typo_warnings import AssetTypoDetector
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.intents.drafting.credentials_and_tickets import PREVIEW, predict_environment
from comity.protocol.bodies.governance import Epoch, Policy
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.verified import has_body_type

TOLD_MAX: Final = 1_024
"""Warnings of recent runs that the node remembers, so that it does not repeat them."""
_ASSETS_NAMED: Final = 3


@dataclass(frozen=True, slots=True)
class _UnpublishedEdit:
    """A project's policy that is not in force. It has no comparison if it has an error."""

    problem: str
    cure: str
    may_stop: bool = False
    comparison: PolicyComparison | None = None


class ProjectPolicyChecker:
    """The warnings and refusals that keep a step from running under other rules than its author expects."""

    def __init__(self) -> None:
        self._names: dict[bytes, AssetTypoDetector] = {}
        self._told = deque[int](maxlen=TOLD_MAX)

    def check_step(
        self, core: CoalitionCore, form: StepRequest, *, is_strict: bool
    ) -> tuple[list[str], list[CodedReason]]:
        """The warnings for a step's log, and the causes for which it must not run.

        Unpublished rules stop a step only with `is_strict`, outside previews, and in a coalition of one. They must have
        an error, or protect one of the step's outputs more. A second intent is not checked again.
        """
        if form.follows:
            return [], []
        edits = list(_find_unpublished_edits(core, form.policies))
        warnings = [f"{edit.problem}. {edit.cure}." for edit in edits]
        warnings += islice(self._iter_typo_warnings(core, form), NAMED_MAX)
        stopping = [edit for edit in edits if edit.may_stop] if is_strict else []
        if stopping and predict_environment(core, form.credential, form.ticket).startswith(PREVIEW):
            return warnings, []
        return warnings, [cause for edit in stopping for cause in _iter_refusal_causes(core, form, edit)]

    def filter_new_warnings(self, form: StepRequest, warnings: list[str]) -> list[str]:
        """The warnings that a step's log lacks. Only in Dagster do the steps of a run share a log."""
        if form.orchestrator != "dagster":
            return warnings
        new = [text for text in warnings if hash((form.run, text)) not in self._told]
        self._told.extend(hash((form.run, text)) for text in new)
        return new

    def _iter_typo_warnings(self, core: CoalitionCore, form: StepRequest) -> Iterator[str]:
        policies = (held for coalition in core.coalitions.list_active_cores() for held in coalition.policies)
        self._names = {
            held.digest: self._names.get(held.digest) or AssetTypoDetector(held.policy) for held in policies
        }
        for asset in _list_output_assets(core, form):
            warnings = [text for names in self._names.values() for text in names.iter_warnings(asset)]
            if warnings and not any(names.has_exact_entry(asset) for names in self._names.values()):
                yield warnings[0]


def _list_output_assets(core: CoalitionCore, form: StepRequest) -> list[str]:
    return [resolve_asset_id(core, name) for name in sorted({output.asset for output in form.outputs})]


def _iter_refusal_causes(
    core: CoalitionCore, form: StepRequest, edit: _UnpublishedEdit
) -> Iterator[CodedReason]:
    if not form.outputs:
        return
    effect = "Comity cannot determine what the changes would withhold"
    if edit.comparison is not None:
        effect = ". ".join(islice(_describe_added_protections(core, form, edit.comparison), _ASSETS_NAMED))
    if effect:
        yield CodedReason("rules_not_published", message=f"{edit.problem}. {effect}. {edit.cure}")


def _describe_added_protections(
    core: CoalitionCore, form: StepRequest, comparison: PolicyComparison
) -> Iterator[str]:
    inherited = comparison.find_newly_assigned_classes(
        resolve_asset_id(core, name) for name in {read.asset for read in form.inputs}
    )
    for asset in _list_output_assets(core, form):
        phrases = [phrase for phrase in comparison.list_gained_protections(asset) if phrase != GOVERN]
        if phrases := phrases or comparison.list_inherited_protections(inherited, asset):
            yield f"For {format_local_asset_name(core, asset)}, the changes would: {'; '.join(phrases)}"


def _find_unpublished_edits(
    core: CoalitionCore, policies: Sequence[ProjectPolicyFiles]
) -> Iterator[_UnpublishedEdit]:
    # A developer's node takes the project's rules by itself, and adapts them.
    if not policies or get_default_environment(core).startswith(PREVIEW):
        return
    folders = {texts.coalition for texts in policies}
    for texts in policies:
        cores = [
            coalition
            for coalition in core.coalitions.list_active_cores()
            if texts.coalition == (coalition.name if coalition.name in folders else "")
        ]
        if cores and (edit := _compare_with_published(texts, cores)):
            yield edit


def _compare_with_published(
    texts: ProjectPolicyFiles, cores: Sequence[CoalitionCore]
) -> _UnpublishedEdit | None:
    """Compare a policy with the coalitions that it may belong to. The organization's own coalition goes first."""
    source = _compile_policy(texts.path, tuple(texts.files.items()))
    cores = sorted(cores, key=lambda core: not core.is_sole_member)
    if isinstance(source, str):
        problem = (
            f"The policy in {texts.path} is not active because it has an error: {source.removesuffix('.')}"
        )
        return _UnpublishedEdit(
            problem, f"Fix the error and run `{_format_publish_command(cores[0])}`", cores[0].is_sole_member
        )
    if any(source.policy.is_same_as(held.policy) for core in cores for held in core.policies):
        return None
    # A file that was changed since the last publication is an edit, also if it brings earlier rules back.
    for core in (core for core in cores if texts.changed_at <= core.holdings.epoch.body.started):
        epochs = core.holdings.epochs.values()
        earlier = (policy for epoch in epochs for policy in _get_epoch_policies(core, epoch.body).values())
        if any(source.policy.is_same_as(policy) for policy in earlier):
            problem = (
                f"The policy in {texts.path} is out of date, because {core.name} has published a newer"
                " version"
            )
            if not core.is_sole_member:
                return _UnpublishedEdit(problem, "Get the newer file from the member that published it")
            return _UnpublishedEdit(
                problem,
                "Update the project's policy, or revert to the project's version with"
                f" `{_format_publish_command(core)}`",
            )
    with_name = (core for core in cores if source.name in _get_epoch_policies(core, core.holdings.epoch.body))
    core = next(with_name, cores[0])
    empty = msgspec.structs.replace(source.policy, assets=(), releases=())
    before = _get_epoch_policies(core, core.holdings.epoch.body).get(source.name, empty)
    problem, cure = (
        f"The policy in {texts.path} has unpublished changes",
        f"Run `{_format_publish_command(core)}`",
    )
    if not core.is_sole_member:
        cure += " if the changes have not been proposed yet, and ask your partners to sign them"
    return _UnpublishedEdit(problem, cure, core.is_sole_member, PolicyComparison(before, source.policy))


@lru_cache(maxsize=16)
def _compile_policy(path: str, files: tuple[tuple[str, str], ...]) -> PolicySource | str:
    """A policy, or its error."""
    try:
        source = read_policy(Path(path), {Path(name): text for name, text in files})
        source.require_valid_rules()
    except ConfigError as exc:
        return str(exc)
    return source


def _get_epoch_policies(core: CoalitionCore, epoch: Epoch) -> dict[str, Policy]:
    records = filter(None, (core.holdings.find_by_body_digest("policy", digest) for digest in epoch.policies))
    return {held.record.header.name: held.body for held in records if has_body_type(held, Policy)}


def _format_publish_command(core: CoalitionCore) -> str:
    is_default = [other for other in core.coalitions.list_active_cores() if other.is_sole_member] == [core]
    return "comity policy publish" + ("" if is_default else f" --coalition {shlex.quote(core.name)}")
