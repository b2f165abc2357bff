"""Determines which values in a permitted step's inputs are already masked or pseudonymized.

The result is reported separately for each output of the step. The module also checks which keys produced the inputs'
pseudonyms, and refuses queries that could unmask people or bypass a filter list.

Spec: docs/spec/execution.md section 12.2.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import product

from comity.attestation.evaluation.inherited_classes import get_listed_column_classes
from comity.node.access_checks.request import CoalitionVersion
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import (
    format_local_asset_name,
    require_governance,
    resolve_asset_id,
)
from comity.node.derived_state.automation_credentials import get_credential_environment
from comity.node.intents.execution.masking_lineage import (
    MaskingTracer,
    TracedInput,
    collect_input_maskings,
    collect_step_outputs,
    collect_version_obligations,
    compute_strictest_maskings,
    derive_masking_trace,
    expand_class_obligations,
    find_applied_filter_lists,
    find_input_versions,
    find_unmasked_columns,
    normalize_column_names,
)
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.governance import Credential
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.protocol.decision_inputs.execution_modes import ISOLATED_ENVIRONMENTS
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR, get_extract_source
from comity.protocol.decision_inputs.masked_columns import (
    MaskedColumn,
    UpstreamMasking,
    find_pseudonym_key_mismatch,
    format_list_filter,
)
from comity.protocol.decision_inputs.value_obligations import (
    FIXED,
    LIST_FILTERS,
    PSEUDONYM,
    ROW_FILTERS,
    SHARED,
    VALUE_OBLIGATIONS,
    WITHOUT_FLAGGED,
    resolve_obligation_columns,
)
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.protocol.serialization.verified import VerifiedRecord


def get_key_environment(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> str:
    """Return the environment whose pseudonymization keys a step receives.

    This is normally the environment in which the step runs. If the step runs in an isolated execution mode, such as a
    dry run, the result is instead the environment that the step's credential was issued for.
    """
    credential = (
        core.record_set.get(intent.body.credential, Credential)
        if intent.header.realm in ISOLATED_ENVIRONMENTS
        else None
    )
    return get_credential_environment(credential.body) if credential is not None else intent.header.realm


class InputMaskingAnalyzer:
    """An analyzer that finds the masked columns in a step's inputs and compares their keys with the step's keys.

    Args:
        core: The coalition that has the record of `intent`.
        get_key_id: Returns the hex ID of the step's key of a given kind, or an empty string if there is no such key.
    """

    def __init__(
        self,
        core: CoalitionCore,
        intent: VerifiedRecord[Intent],
        response: StepResponse,
        get_key_id: Callable[[str], str],
    ) -> None:
        self._core = core
        self._intent = intent
        self._get_key_id = get_key_id
        self._obligations = {
            output.asset: [
                Obligation(obligation.code, obligation.parameters) for obligation in output.obligations
            ]
            for output in response.outputs
        }
        self._outputs = collect_step_outputs(core, intent.id)
        self._tracer = MaskingTracer(core)
        self._step_replacement = MaskedColumn(
            FIXED, "", "", core.identity.member, intent.body.purpose, get_key_environment(core, intent)
        )
        self._inputs: dict[str, list[TracedInput]] = {}
        self._is_agent_step = intent.body.run.orchestrator == ORCHESTRATOR

    def find_upstream_masking(self) -> tuple[dict[str, UpstreamMasking], list[str]]:
        """Return the already masked input columns for each output, and warnings about pseudonyms that may not join.

        Raises:
            `RequestRefusedError`: `pseudonyms_differ` if inputs that should be joinable have different keys.
                `table_unusable` if a queried table could reveal who is behind a pseudonym or on a filter list, or if
                the latest list cannot be applied to the table.
        """
        if not self._needs_lineage_trace():
            return {}, []
        by_output: dict[str, UpstreamMasking] = {}
        warnings: dict[str, None] = {}
        is_adoption = self._intent.body.run.is_adoption
        for asset in self._obligations:
            if get_extract_source(asset):
                by_output[asset] = self._analyze_extract_source(asset)
            # Skip agent steps, whose runner sees the tables' values, and adoptions, which read the versions that they
            # replace.
            elif not self._is_agent_step and not is_adoption:
                by_output[asset], warning = self._analyze_table_inputs(asset)
                warnings[warning] = None
        not_empty = {
            asset: upstream_masking
            for asset, upstream_masking in by_output.items()
            if upstream_masking != UpstreamMasking()
        }
        return not_empty, list(filter(None, warnings))

    def _analyze_table_inputs(self, asset: str) -> tuple[UpstreamMasking, str]:
        """Return the masking already applied to an output table's inputs, and a warning if joins on them may fail.

        Pseudonyms match in a join only if the same key produced them. The step is refused if two inputs should have
        used the same key but didn't. In the following cases, the keys are expected to differ, so the step gets at most
        a warning:

        - The inputs were pseudonymized for different purposes.
        - One input used this organization's own key, and another used a key shared with partners.
        """
        inputs = self._trace_inputs(asset)
        input_replacements = self._collect_input_replacements(asset, inputs)
        unmasked_columns = find_unmasked_columns(inputs)
        refusal, warning = find_pseudonym_key_mismatch(input_replacements, is_step=True)
        if refusal:
            raise RequestRefusedError("pseudonyms_differ", refusal, 409)
        # A column may have real values in one input and pseudonyms under another key in a second input. Drop its name,
        # because the record could not state whether its values were pseudonymized twice.
        traced = [
            replace(replaced, column="")
            if replaced.cure and replaced.column in unmasked_columns
            else replaced
            for replaced in input_replacements
        ]
        return UpstreamMasking(traced), warning

    def find_filter_list_pseudonyms(
        self, core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
    ) -> list[MaskedColumn]:
        """Return the pseudonymizations that may have been applied to the values in a filter list."""
        return self._collect_input_replacements("", self._tracer.trace_inputs([(core, version)], ()))

    def _needs_lineage_trace(self) -> bool:
        """Check whether the inputs' lineage has to be traced for masked values. Most projects mask nothing."""
        output_obligations = (
            obligation for obligations in self._obligations.values() for obligation in obligations
        )
        read = (version for output in self._outputs.values() for _, version in output.input_versions.values())
        bundles = [bundle for coalition in self._core.coalitions for bundle in coalition.policies]
        # The person index must not take a masked column for the real IDs.
        entries = (bundle.find_asset_rule(asset) for bundle, asset in product(bundles, self._obligations))
        return (
            self._is_agent_step
            or any(obligation.code in VALUE_OBLIGATIONS for obligation in output_obligations)
            or any(version.body.pseudonym_keys for version in read)
            or any(PSEUDONYM in bundle.policy.rules for bundle in bundles)
            or any(entry is not None and entry.subject for entry in entries)
        )

    def _trace_inputs(self, asset: str) -> list[TracedInput]:
        if asset not in self._inputs:
            output = self._outputs[asset]
            output_obligations = self._obligations.get(asset, ())
            self._inputs[asset] = self._tracer.trace_inputs(
                output.input_versions.values(), output_obligations
            )
            self._inputs[asset] += [self._build_planned_input(parent) for parent in sorted(output.parents)]
        return self._inputs[asset]

    def _build_planned_input(self, asset: str) -> TracedInput:
        """Predict the columns and masking of a table that a step first writes and then reads as an input.

        The table doesn't exist yet, so the prediction is based on its own inputs and on the masking that the permit
        requires.
        """
        name = format_local_asset_name(self._core, asset)
        columns = self._outputs[asset].columns
        names = columns or {column for table in self._trace_inputs(asset) for column in table.columns}
        output_obligations = list(expand_class_obligations(self._obligations.get(asset, ()), sorted(names)))
        new = compute_strictest_maskings(
            output_obligations,
            replace(self._step_replacement, asset=name),
            lambda kind: (self._get_key_id(kind),),
            find_applied_filter_lists(
                self._core, output_obligations, list(self._outputs[asset].input_versions.values())
            ),
        )
        return TracedInput(
            name, columns, derive_masking_trace(self._trace_inputs(asset), columns or None, new)
        )

    def _map_filter_lists_read(self, asset: str) -> dict[str, str]:
        """Return the filter lists that apply to an output, as a mapping from versioned to unversioned labels.

        An unversioned label, from `format_list_filter`, consists of the obligation code and the list's name. The
        versioned label adds the number of the list version that the step reads.
        """
        if asset not in self._obligations:
            return {}
        output_obligations = (
            Obligation(obligation.code, {"list": obligation.parameters.get("list", ""), "column": ""})
            for obligation in self._obligations[asset]
        )
        read = find_applied_filter_lists(
            self._core, output_obligations, list(self._outputs[asset].input_versions.values())
        )
        return {name: name.rpartition(" ")[0] for name, _ in read}

    def _collect_input_replacements(self, asset: str, inputs: Iterable[TracedInput]) -> list[MaskedColumn]:
        """Return the masked columns of the given inputs, noting whether any pseudonyms match the step's own keys.

        Each returned column also names the filter lists that were already applied to it. A list is left out unless it
        also applies to `asset`, the output that is derived from these inputs.
        """
        lists = self._map_filter_lists_read(asset)
        narrowed = (
            replace(replaced, lists=tuple(lists[name] for name in replaced.lists if name in lists))
            for replaced in collect_input_maskings(inputs)
        )
        return sorted(
            {
                self._check_pseudonyms_against_step(replaced, is_extract=bool(get_extract_source(asset)))
                for replaced in narrowed
            }
        )

    def _check_pseudonyms_against_step(self, replaced: MaskedColumn, *, is_extract: bool) -> MaskedColumn:
        """Check whether a step can use an input column's existing pseudonyms, and return the annotated column.

        The annotations include:

        - `stays`: Whether the pseudonyms already satisfy the step's obligation. This is true if they were produced with
          the step's key. For an agent's extract, it is also true if a partner produced them for the same purpose and
          environment, and the values were pseudonymized only once.
        - `cure`: Advice on how to regenerate the pseudonyms.
        - `is_stale`: Whether this organization produced the pseudonyms, and only the key has changed since.
        """
        step = self._step_replacement
        if replaced.code != PSEUDONYM:
            return replaced
        is_own = replaced.writer == step.writer
        has_key = self._get_key_id(replaced.kind) in replaced.keys
        is_compatible = (replaced.purpose, replaced.realm) == (step.purpose, step.realm) and not replaced.over
        purpose = f" for the purpose {step.purpose}" if replaced.purpose != step.purpose else ""
        realm = f" in {step.realm}" if step.realm not in (replaced.realm, PRODUCTION) else ""
        key = " with the same shared key" if replaced.kind == SHARED and not is_own and is_compatible else ""
        writer = "" if is_own else f"have {replaced.writer} "
        remedy = f"{writer}materialize {replaced.format_assets_to_rematerialize()} again{purpose}{realm}{key}"
        is_accepted_partner_pseudonym = is_extract and is_compatible and not is_own
        return replace(
            replaced,
            stays=has_key or is_accepted_partner_pseudonym,
            cure="" if has_key and not replaced.over else remedy,
            is_own=is_own,
            is_stale=is_own and is_compatible and not has_key,
        )

    def _analyze_extract_source(self, asset: str) -> UpstreamMasking:
        """Return the masking and row filters already applied to a table that an agent wants to query.

        The query is refused in any of these cases:

        - Somewhere in the table's lineage, values chosen by an agent were pseudonymized or looked up in a filter list.
        - The table's pseudonyms are filtered by a list that an agent wrote.
        - The table was filtered with an older version of a list, and the list's latest version can't be applied to the
          table.

        Raises:
            `RequestRefusedError`: `table_unusable` in these cases.
        """
        source = get_extract_source(asset)
        versions = [
            version for (name, _), version in self._outputs[asset].input_versions.items() if name == source
        ]
        inputs = self._tracer.trace_inputs(versions, ())
        name = format_local_asset_name(self._core, source)
        table = derive_masking_trace(inputs, None, ())
        read = self._outputs[asset].input_versions.values()
        probed = table.probed_asset or self._tracer.find_agent_chosen_list(
            read, self._obligations[asset], table
        )
        if probed:
            raise RequestRefusedError(
                "table_unusable",
                f"{name} cannot be queried because an agent chose values in {probed} that were then"
                " pseudonymized or looked up in a list. Because the agent knows those values, querying the"
                " table could reveal who a pseudonym belongs to or who is on the list.",
                409,
                "Query its upstream tables instead.",
            )
        applied_filters: dict[str, list[str]] = {}
        for condition, column in sorted(self._iter_applied_row_filters(asset, versions)):
            applied_filters.setdefault(condition, []).append(column)
        return UpstreamMasking(
            self._collect_input_replacements(asset, inputs), applied_filters, table.agent_asset
        )

    def _iter_applied_row_filters(
        self, asset: str, versions: Sequence[CoalitionVersion]
    ) -> Iterator[tuple[str, str]]:
        """Yield the row filters that a query must skip because they were already applied and can't be repeated.

        A row filter removes rows based on a filter list or a flag column. It can't be repeated once the column that it
        tests has been masked or dropped. A filter is yielded only if it was applied to all of the given input versions.

        Raises:
            `RequestRefusedError`: `table_unusable` if an input was filtered with an outdated filter list, and the
                latest list can't be applied to it.
        """
        newest = {
            condition: with_generation
            for with_generation, condition in self._map_filter_lists_read(asset).items()
        }
        for obligation in self._obligations[asset]:
            if obligation.code not in ROW_FILTERS:
                continue
            is_list = obligation.code in LIST_FILTERS
            condition = (
                format_list_filter(obligation.code, obligation.parameters.get("list"))
                if is_list
                else obligation.code
            )
            by_class = [f"class={obligation.parameters['class']}"] if "class" in obligation.parameters else []
            for column in by_class or [
                name.casefold() for name in resolve_obligation_columns(obligation.parameters)
            ]:
                states = [self._get_row_filter_state(*version, condition, column) for version in versions]
                required = newest.get(condition, condition)
                if all(required in applied and not is_testable for applied, is_testable in states):
                    yield condition, column
                    continue
                untestable = (applied for applied, is_testable in states if applied and not is_testable)
                has_older_list = is_list and any(
                    newest.get(condition) not in applied for applied in untestable
                )
                if has_older_list:
                    name = format_local_asset_name(self._core, get_extract_source(asset))
                    list_name = format_local_asset_name(
                        self._core, resolve_asset_id(self._core, str(obligation.parameters.get("list")))
                    )
                    message = (
                        f"{name} cannot be queried because it was filtered with an earlier version of the"
                        f" list {list_name}, and the latest version can no longer be applied to it. Materialize"
                        f" {name} again."
                    )
                    raise RequestRefusedError("table_unusable", message, 409)

    def _get_row_filter_state(
        self, core: CoalitionCore, version: VerifiedRecord[MaterializationRecord], condition: str, column: str
    ) -> tuple[set[str], bool]:
        """Return whether a row filter was applied to a version, and whether the filter could be applied again.

        A row filter removes rows based on a filter list or a flag column. The result is a pair:

        1. A set that is empty if the filter was not applied. For a filter list, the set has one label for each version
           of the list that was applied. For a flag column, it contains the obligation's code.
        2. Whether the column that the filter tests still has unmasked values.
        """
        trace = self._tracer.trace(core, version)
        output_obligations = collect_version_obligations(core, version)
        if applied := {list_name for list_name in trace.lists if list_name.rpartition(" ")[0] == condition}:
            return applied, False
        conditions = find_applied_filter_lists(
            core, output_obligations, find_input_versions(core, version)[0]
        )
        for obligation in output_obligations:
            if obligation.code == WITHOUT_FLAGGED:
                flags = resolve_obligation_columns(obligation.parameters)
                conditions |= {(f"{WITHOUT_FLAGGED} ", name.casefold()) for name in flags}
        classified = get_listed_column_classes(require_governance(core), version.body.asset)
        keys = {key for label in classified if f"class={label[0]}" == column for key in classified[label]}
        applied = {
            with_generation.strip()
            for with_generation, name in conditions
            if with_generation.rpartition(" ")[0] == condition
            and (name == column or compute_column_key(escape_column_name(name)) in keys)
        }
        unmasked_columns = normalize_column_names(version.body.content.columns) - {
            replaced.column for replaced in trace.replaced
        }
        return applied, column in unmasked_columns
