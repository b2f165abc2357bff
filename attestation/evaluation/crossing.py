"""Evaluates inputs from another coalition: the tier and owners that rules see, and any missing vouchers.

The records of such an input exist only in another of the writer's coalitions. The intent therefore describes the input
in a `Crossing` object. Voters can't confirm this description, so they let it only add requirements: owners, classes,
and restrictions.

Rules see the input with tier 0 and a weight (support score) of 0. There are two exceptions: when the writer is the only
member, and when a recognized coalition vouches for the input.

Spec: docs/spec/crossing.md section 2, and docs/spec/recognition.md section 4.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from comity.attestation.authority.findings import Finding, defer, refuse, shorten_record_id
from comity.attestation.evaluation.evaluation_context import EvaluationContext, Governance
from comity.attestation.evaluation.lineage import VerifiedInput
from comity.attestation.evaluation.owners import SourceVersion, was_member
from comity.attestation.evaluation.recognition import (
    VoucherKey,
    collect_voucher_keys,
    compute_voucher_key,
    index_valid_vouchers,
    is_at_least_as_restrictive,
    list_groups_with_ancestors,
    list_untranslated_classes,
    translate_state,
)
from comity.protocol.bodies.execution import Crossing, Intent, MaterializationRecord, PartitionGroup
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.serialization.verified import AnyRecord, has_body_type

UNVOUCHED_INPUTS_REPORTED_MAX: Final = 4
"""Maximum number of inputs without a voucher that are reported per partition group. A vote has about 450 bytes for each
group.
"""


@dataclass(frozen=True, slots=True)
class CrossingSource:
    """An input from another coalition, in a form that can be evaluated like any other input of an output.

    `asset` is the input's asset name, or a placeholder if the intent doesn't specify a name.
    """

    asset: str
    state: GovernanceState
    marked: bool
    is_named: bool = False
    voucher_key: VoucherKey | None = None
    """The key that a voucher must cover in order to endorse this input."""


class ValidVouchers:
    """The vouchers that are valid for one evaluation of a vote request."""

    def __init__(self, context: EvaluationContext, dependency_records: Mapping[bytes, AnyRecord]) -> None:
        self._context = context
        t = context.vote_request.body.t
        self.recognitions = context.governance.get_active_recognitions(t)
        self.covered_keys = (
            index_valid_vouchers(dependency_records, context.governance, t).keys()
            if self.recognitions
            else frozenset[VoucherKey]()
        )
        self._upstream_keys: dict[tuple[bytes, str], set[VoucherKey]] = {}

    def has_voucher(self, key: VoucherKey) -> bool:
        return key in self.covered_keys or key[2] in self._context.expected_voucher_entries

    def find_unvouched_inputs(self, group: PartitionGroup, sources: Sequence[SourceVersion]) -> list[Finding]:
        """Return the reasons why the inputs of a group of outputs aren't all covered by valid vouchers.

        The list is empty exactly when rules see `context.input_vouched` as true for the group.
        """
        problems = {
            source.asset: problem
            for source in sources
            if (problem := self._find_voucher_problem(source)) is not None
        }
        if not sources:
            return [defer("input_not_vouched", input=group.asset)]
        return [problems[name] for name in sorted(problems)[:UNVOUCHED_INPUTS_REPORTED_MAX]]

    def _find_voucher_problem(self, source: SourceVersion) -> Finding | None:
        keys: Iterable[VoucherKey] = ()
        if isinstance(source, CrossingSource) and source.voucher_key is not None:
            keys = (source.voucher_key,)
        elif isinstance(source, CrossingSource) or not source.state.vouched:
            return defer("input_not_vouched", input=source.asset)
        elif isinstance(source, VerifiedInput):
            keys = self._get_upstream_keys(source.actuation.body)
        if missing := [key for key in keys if not self.has_voucher(key)]:
            carrier, coalition, _ = min(missing)
            if coalition not in self.recognitions:
                return defer("input_not_vouched", input=source.asset)
            name = self.recognitions[coalition].name
            return defer("voucher_missing", input=source.asset, coalition=name, member=carrier)
        return None

    def _get_upstream_keys(self, version: MaterializationRecord) -> set[VoucherKey]:
        cache_key = (version.intent, version.asset)
        intent = self._context.dependency_records.get(version.intent)
        if cache_key not in self._upstream_keys and has_body_type(intent, Intent):
            self._upstream_keys[cache_key] = collect_voucher_keys(
                intent, list_groups_with_ancestors(intent.body, version.asset)
            )
        return self._upstream_keys.get(cache_key, set())


def build_crossing_sources(
    context: EvaluationContext, group: PartitionGroup, vouchers: ValidVouchers
) -> list[CrossingSource]:
    """Return the inputs that a group of outputs reads from other coalitions, as policy rules see them.

    The intent may give such an input an asset name. If so, the step's organization is added to the input's owners, and
    the input gains the data classes that the policies assign to that name.

    An input's tier and weight (a score of how well it is supported) depend on whether it has a voucher from a coalition
    that this one recognizes:

    - With a voucher, both values come from the voucher. The tier is capped at the limit that the policy sets for that
      coalition. In a dry run, an assumed voucher counts too.
    - Without a voucher, both are 0, unless this coalition has a single member.
    """
    governance = context.governance
    sources = list[CrossingSource]()
    for crossing in group.crossings:
        rules = governance.list_asset_rules(crossing.asset) if crossing.asset else []
        policy_classes = {rule.data_class for rule in rules}
        state = msgspec.structs.replace(
            crossing.state,
            owners=tuple(
                sorted({*crossing.state.owners, *([context.intent.member] if crossing.asset else [])})
            ),
            data_classes=tuple(sorted({*crossing.state.data_classes, *policy_classes})),
        )
        key = compute_voucher_key(context.intent, group, crossing)
        vouched = crossing.vouched
        has_voucher = key is not None and vouchers.has_voucher(key)
        if has_voucher and vouched is not None and vouched.coalition in vouchers.recognitions:
            tier = min(vouched.state.tier, vouchers.recognitions[vouched.coalition].tier)
            state = msgspec.structs.replace(state, tier=tier, weight=vouched.state.weight)
        elif len(governance.epoch.members) > 1:
            state = msgspec.structs.replace(state, tier=0, weight=0)
        sources.append(
            CrossingSource(
                _format_crossing_name(crossing), state, crossing.marked, crossing.asset is not None, key
            )
        )
    return sources


def build_declared_crossing_sources(
    context: EvaluationContext, group: PartitionGroup
) -> list[CrossingSource]:
    """Return the inputs that a group of outputs reads from other coalitions, with the tiers the writer declared.

    Vouchers are ignored. From version 3 of the evaluation rules on, each input's owners are limited to those that have
    been members of this coalition, because only they can allow the data to flow to a lower tier here.
    """
    sources: list[CrossingSource] = []
    for crossing in group.crossings:
        owners = filter_to_member_owners(context.governance, crossing.state.owners)
        state = msgspec.structs.replace(crossing.state, owners=owners)
        sources.append(CrossingSource(_format_crossing_name(crossing), state, crossing.marked))
    return sources


def check_crossings(context: EvaluationContext, group: PartitionGroup) -> Iterator[Finding]:
    """Yield a refusal for each input from another coalition that the intent describes incorrectly.

    An input is refused if it uses the name of another member's asset. If the input needs a voucher from a coalition
    that this one recognizes, it is also refused in these cases:

    - It has a class for which the policy defines no local equivalent.
    - The intent describes it less restrictively than the voucher would, for example with fewer owners or classes.
    """
    recognitions = (
        context.governance.get_active_recognitions(context.vote_request.body.t) if group.crossings else {}
    )
    epoch = context.governance.epoch
    for crossing in group.crossings:
        if (vouched := crossing.vouched) is not None and (recognition := recognitions.get(vouched.coalition)):
            if names := list_untranslated_classes(vouched.state, recognition):
                yield refuse("class_untranslated", coalition=recognition.name, name=", ".join(names)[:255])
            elif not is_at_least_as_restrictive(
                crossing.state, translate_state(vouched.state, recognition, epoch.members)
            ):
                yield refuse("crossing_altered", coalition=recognition.name)
        if crossing.asset is not None and epoch.find_asset_writer(crossing.asset) != context.intent.member:
            yield refuse("not_the_writer", asset=crossing.asset, member=context.intent.member)


def filter_to_member_owners(governance: Governance, owners: tuple[str, ...]) -> tuple[str, ...]:
    """Return those of `owners` that must give their consent in this coalition.

    From version 3 of the evaluation rules on, owners that were never members are omitted, because they consent in
    another coalition.
    """
    if governance.edition < Edition.THIRD:
        return owners
    return tuple(owner for owner in owners if was_member(governance.epochs.values(), owner))


def _format_crossing_name(crossing: Crossing) -> str:
    return crossing.asset or f"crossing {shorten_record_id(crossing.origin)}"
