"""Evaluates one policy's Cedar rules for a group of outputs, producing an outcome with its obligations and causes.

The Cedar engine reports which rules match. This module then computes the outcome, including any withheld columns, by
allowing only what every matching rule allows. Nothing is allowed unless a Cedar `permit` rule matches. An engine error
produces no outcome, and makes the voter abstain. No clock is used, so the same rules and facts give a byte-identical
outcome in every process.

Spec: docs/spec/policy.md sections 3 and 6.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field, replace
from importlib import metadata
from types import MappingProxyType
from typing import Any, Final, TypeAlias

import cedarpy
import msgspec

from comity.attestation.policy.exports import get_export_settings
from comity.attestation.policy.nesting_guard import (
    EngineError,
    call_engine,
    run_on_deep_stack,
)
from comity.attestation.policy.obligation_columns import attach_obligation_columns
from comity.attestation.policy.rules import Action, ActionRules, CompiledRules, Rule
from comity.protocol.bodies.execution import ColumnAnnotation
from comity.protocol.bodies.governance import Export
from comity.protocol.bodies.outcome import (
    Cause,
    Extent,
    Need,
    Obligation,
    Outcome,
    OutcomeKind,
    Parameter,
    build_full_extent,
    convert_indices_to_ranges,
    merge_reasons,
    normalize_outcome,
)
from comity.protocol.decision_inputs.column_classes import PERSONAL, WITHOUT_CLASS
from comity.protocol.decision_inputs.value_obligations import VALUE_OBLIGATIONS
from comity.protocol.errors import LocalProtocolError
from comity.protocol.limits import (
    CHAIN_MAX,
    COLUMN_CHARS_MAX,
    COLUMNS_MAX,
    DEPENDENCY_RECORDS_MAX,
    INTENT_PARTITIONS_MAX,
    NAME_BYTES_MAX,
    OWNERS_MAX,
)

__all__ = [
    "COLUMN_GROUPS_MAX",
    "ENGINE",
    "CodeFacts",
    "ColumnFacts",
    "ContextFacts",
    "PolicyFault",
    "PolicyRequest",
    "evaluate_rules",
    "expand_class_ancestors",
]

_cedarpy: Any = cedarpy
"""An untyped alias of cedarpy. Some of its annotations are dicts without type arguments, which strict type checking
rejects.
"""

ENGINE: Final = "4.12"
"""The required Cedar release. With any other release, the node abstains because results might differ."""
COLUMN_GROUPS_MAX: Final = 32
"""The maximum number of distinct kinds of column in one output, each of which costs one evaluation. The most expensive
policy that compiles takes about 15 ms per evaluation.
"""
FACT_SET_SIZE_MAX: Final = DEPENDENCY_RECORDS_MAX * OWNERS_MAX
"""The maximum size of a set-valued fact: as many names as all the records behind a vote request can contain."""
CAUSE_COLUMNS_CHARS_MAX: Final = 200
"""The maximum length of the column names in one cause, in characters. A whole vote has only 4 kB."""
CACHED_ENTITY_SETS_MAX: Final = 64
"""How many parsed entity sets are cached. A dry run evaluates the same entities many times."""
CACHED_RESULTS_MAX: Final = 1_024
"""How many Cedar results are cached. A member materializes the same assets repeatedly."""
CACHED_FACTS_CHARS_MAX: Final = 8_192
"""The maximum length of the facts for a cached result, which limits the whole cache to about 10 MB."""

_KINDS: Final = frozenset({"person", "agent", "automation"})
_PPM_MAX: Final = 1_000_000
_TIER_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class PolicyFault:
    """A failure of the Cedar engine or of a rule's evaluation, which yields no outcome and makes the voter abstain.

    Attributes:
        code: `policy_rule_error`, `policy_no_decision`, `policy_stack`, `policy_engine_failed`,
            `policy_engine_unknown`, or `policy_stack_missing`.
        detail: a human-readable message. It depends on the Cedar release, so nothing may be derived from it.
    """

    code: str
    detail: str = field(default="", compare=False)


def _require_valid_request(condition: bool, message: str) -> None:  # noqa: FBT001  # an assert that can't be disabled
    if not condition:
        raise LocalProtocolError(f"invalid policy request: {message}")


def _require_valid_names(
    field_name: str, names: Iterable[object], names_max: int = FACT_SET_SIZE_MAX
) -> None:
    count = 0
    for name in names:
        count += 1
        _require_valid_request(
            type(name) is str and len(name) <= NAME_BYTES_MAX, f"`{field_name}` is not a valid name"
        )
    _require_valid_request(count <= names_max, f"`{field_name}` has more than {names_max} entries")


def _require_int_in_range(field_name: str, value: object, maximum: int) -> None:
    _require_valid_request(
        type(value) is int and 0 <= value <= maximum, f"`{field_name}` is out of range: {value!r}"
    )


@dataclass(frozen=True, slots=True)
class ColumnFacts:
    """The facts that rules read about one declared column of an output.

    Attributes:
        column_class: the class that the policy assigns to the column, or an empty string if there is none.
        named: whether the policy lists the column as needed for the intent's purpose.
        inherited_classes: the classes that the column inherited, as (class, asset where it was assigned) pairs. Rules
            are evaluated once for `column_class`, and once for each inherited class.
    """

    name: str
    column_class: str = ""
    named: bool = False
    inherited_classes: tuple[tuple[str, str], ...] = ()

    def __post_init__(self) -> None:
        _require_valid_request(
            type(self.name) is str and len(self.name) <= COLUMN_CHARS_MAX, "`column` is not a valid name"
        )
        _require_valid_names("column", (self.column_class,))
        _require_valid_request(type(self.named) is bool, "`named` is not a boolean")

    def get_all_classes(self) -> set[str]:
        return {self.column_class, *(name for name, _ in self.inherited_classes)}


@dataclass(frozen=True, slots=True)
class CodeFacts:
    """The facts that rules read as `context.code_*`. The defaults describe code with no known author or review.

    Attributes:
        authors, reviewers: SPIFFE IDs. Reviewers are always people.
        reviewer_members: the reviewers' organizations.
        reviews: the authority classes of the reviewers, and of any automation that reports a review on a code hosting
            platform.
    """

    by_agent: bool = True
    authors: tuple[str, ...] = ()
    reviewers: tuple[str, ...] = ()
    reviewer_members: tuple[str, ...] = ()
    reviews: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        _require_valid_request(type(self.by_agent) is bool, "`code_by_agent` is not a boolean")
        _require_valid_names("code_authors", self.authors)
        _require_valid_names("code_reviewers", self.reviewers)
        _require_valid_names("code_reviewer_members", self.reviewer_members)
        _require_valid_names("code_reviews", self.reviews)

    def with_reviews(self, other: CodeFacts) -> CodeFacts:
        return replace(
            self,
            reviewers=tuple(sorted({*self.reviewers, *other.reviewers})),
            reviewer_members=tuple(sorted({*self.reviewer_members, *other.reviewer_members})),
            reviews=tuple(sorted({*self.reviews, *other.reviews})),
        )


@dataclass(frozen=True, slots=True)
class ContextFacts:
    """The facts that Cedar rules read as `context`, except for the numbers of partitions and columns.

    Attributes:
        tier: the step's trust tier, from 0 to 3.
        weight: a score of how well the intent is supported, in parts per million.
        approvals: the authority classes of the valid approvals.
        input_checks: the checks that the inputs passed, each as `<asset path>:<check name>`.
        input_tier_min: the lowest tier of any input, or 3 if there are no inputs.
        input_weight_min: the lowest weight of any input, or 1,000,000 if there are no inputs.
    """

    purpose: str
    tier: int
    fresh: bool
    weight: int
    ticket: bool
    approvals: tuple[str, ...] = ()
    input_checks: tuple[str, ...] = ()
    input_classes: tuple[str, ...] = ()
    input_marked: bool = False
    input_owners: tuple[str, ...] = ()
    input_purposes: tuple[str, ...] = ()
    input_tier_min: int = _TIER_MAX
    input_vouched: bool = False
    input_weight_min: int = _PPM_MAX
    reversible: bool = False
    external_effect: bool = False
    solo: bool = False
    code: CodeFacts = field(default_factory=CodeFacts)

    def __post_init__(self) -> None:
        _require_valid_names("purpose", (self.purpose,))
        _require_int_in_range("tier", self.tier, _TIER_MAX)
        _require_int_in_range("weight", self.weight, _PPM_MAX)
        _require_int_in_range("input_tier_min", self.input_tier_min, _TIER_MAX)
        _require_int_in_range("input_weight_min", self.input_weight_min, _PPM_MAX)
        flags = (
            self.fresh,
            self.ticket,
            self.reversible,
            self.external_effect,
            self.solo,
            self.input_marked,
            self.input_vouched,
        )
        for value in flags:
            _require_valid_request(type(value) is bool, "a context flag is not a boolean")
        _require_valid_names("approvals", self.approvals)
        _require_valid_names("input_checks", self.input_checks)
        _require_valid_names("input_classes", self.input_classes)
        _require_valid_names("input_owners", self.input_owners)
        _require_valid_names("input_purposes", self.input_purposes)


@dataclass(frozen=True, slots=True)
class PolicyRequest:
    """The facts that Cedar rules are evaluated against for one group of an asset's partitions.

    Attributes:
        subject: the requester's identity, as a SPIFFE ID.
        member: the requester's organization.
        kind: whether the requester is a person, an agent, or automation.
        classes: the authority classes in the requester's credential.
        class_parents: the parent that the taxonomy declares for each authority class. Parents that follow from a
            class's path, such as `a` for `a/b`, also apply.
        asset: the output's asset ID.
        writer: the organization that writes the asset.
        data_classes: the asset's data classes.
        columns: the declared columns, in the intent's order. An outcome refers to them by index.
        undeclared: for an output that declares no columns, placeholders for the columns that may have inherited a
            class. Only their inherited classes are evaluated.
        items: the number of partitions in the group. An outcome refers to them by index.
        rows_by: the column that groups the asset's rows, or an empty string.
        delegators: the SPIFFE IDs of everyone who delegated to the requester, starting with the direct delegator.
        resolves_column_names: whether masks and row filters that target a class are expanded to list that class's
            columns.
        export: the export settings in this policy's entry for the asset.
        notes: the intent's annotations on the columns. They identify the columns that are copies of masked columns.

    Raises:
        `LocalProtocolError`: if a fact has the wrong type or exceeds its limit.
    """

    subject: str
    member: str
    kind: str
    asset: str
    writer: str
    realm: str
    context: ContextFacts
    classes: tuple[str, ...] = ()
    class_parents: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    data_classes: tuple[str, ...] = ()
    columns: tuple[ColumnFacts, ...] = ()
    items: int = 1
    rows_by: str = ""
    delegators: tuple[str, ...] = ()
    undeclared: tuple[ColumnFacts, ...] = ()
    resolves_column_names: bool = False
    export: Export | None = None
    notes: tuple[ColumnAnnotation, ...] = ()

    def __post_init__(self) -> None:
        _require_valid_names(
            "name", (self.subject, self.member, self.asset, self.writer, self.realm, self.rows_by)
        )
        _require_valid_request(self.kind in _KINDS, f"unknown `kind` {self.kind!r}")
        _require_valid_names("classes", self.classes)
        _require_valid_names("class_parents", self.class_parents.keys())
        _require_valid_names("class_parents", self.class_parents.values())
        _require_valid_names("data_classes", self.data_classes)
        _require_valid_names("delegators", self.delegators, CHAIN_MAX)
        _require_int_in_range("items", self.items, INTENT_PARTITIONS_MAX)
        _require_valid_request(self.items >= 1, "no items")
        _require_valid_request(len(self.columns) <= COLUMNS_MAX, f"more than {COLUMNS_MAX} columns")


def expand_class_ancestors(names: Iterable[str], parents: Mapping[str, str]) -> list[str]:
    """Return the classes in `names` and all of their ancestor classes, sorted.

    Ancestors come from the path (`a` is the parent of `a/b`) and from the `parents` mapping.
    """
    classes: set[str] = set()
    pending = [name for name in names if name]
    while pending:
        name = pending.pop()
        if name in classes:
            continue
        classes.add(name)
        parent, slash, _ = name.rpartition("/")
        if slash:
            pending.append(parent)
        if name in parents:
            pending.append(parents[name])
    return sorted(classes)


def evaluate_rules(rules: CompiledRules, request: PolicyRequest) -> Outcome | PolicyFault:
    """Evaluate one policy's Cedar rules for one group of an asset's partitions, and return the outcome.

    The outcome identifies the permitted partitions and columns by their indices in `request`. If the evaluation fails,
    the result is a `PolicyFault`, which implies nothing about whether the output is allowed. An evaluation takes about
    0.3 ms, so a dry run can repeat it with assumed facts.
    """
    try:
        return run_on_deep_stack(
            lambda: call_engine(lambda: _RuleEvaluator(rules, request).compute_outcome())
        )
    except EngineError as exc:
        return PolicyFault(exc.code, exc.detail)


# Input to the Cedar engine

_FACT_GETTERS: Final[Mapping[str, Callable[[PolicyRequest], Any]]] = MappingProxyType(
    {
        "approvals": lambda r: expand_class_ancestors(r.context.approvals, r.class_parents),
        "code_authors": lambda r: sorted(r.context.code.authors),
        "code_by_agent": lambda r: r.context.code.by_agent,
        "code_reviewer_members": lambda r: sorted(r.context.code.reviewer_members),
        "code_reviewers": lambda r: sorted(r.context.code.reviewers),
        "code_reviews": lambda r: expand_class_ancestors(r.context.code.reviews, r.class_parents),
        "columns": lambda r: len(r.columns),
        "external_effect": lambda r: r.context.external_effect,
        "fresh": lambda r: r.context.fresh,
        "input_checks": lambda r: sorted(r.context.input_checks),
        "input_classes": lambda r: expand_class_ancestors(r.context.input_classes, {}),
        "input_marked": lambda r: r.context.input_marked,
        "input_owners": lambda r: sorted(r.context.input_owners),
        "input_purposes": lambda r: sorted(r.context.input_purposes),
        "input_tier_min": lambda r: r.context.input_tier_min,
        "input_vouched": lambda r: r.context.input_vouched,
        "input_weight_min": lambda r: r.context.input_weight_min,
        "items": lambda r: r.items,
        "purpose": lambda r: r.context.purpose,
        "reversible": lambda r: r.context.reversible,
        "solo": lambda r: r.context.solo,
        "ticket": lambda r: r.context.ticket,
        "tier": lambda r: r.context.tier,
        "weight": lambda r: r.context.weight,
    }
)

_json = msgspec.json.Encoder()
_Group: TypeAlias = tuple[str, bool]


def build_context_json(request: PolicyRequest, facts: Iterable[str]) -> str:
    """Return the Cedar `context` as JSON, with only the attributes in `facts`.

    Other attributes are omitted because parsing the context costs more than evaluating most rules.
    """
    return _json.encode({name: _FACT_GETTERS[name](request) for name in facts}).decode()


def _build_entity_uid(kind: str, name: str) -> dict[str, str]:
    return {"type": kind, "id": name}


def build_entities_json(
    request: PolicyRequest,
    groups: Iterable[_Group],
    attributes: Container[str],
    named: Container[str] = ("Asset", "Subject"),
) -> str:
    """Return the Cedar entities for a request as JSON: the requester, the asset, and the columns.

    Args:
        groups: the distinct kinds of column, each given as a class and whether the intent's purpose needs the column.
            Each kind becomes one column entity, whose ID is its position in `groups`.
        attributes: the names of the entity attributes to include. All others are omitted.
        named: the entity types, such as `Asset`, whose IDs are included. Entities of other types get an empty ID.
    """
    asset = _build_entity_uid("Asset", request.asset if "Asset" in named else "")
    entities: list[dict[str, Any]] = []

    def add_entity(uid: dict[str, str], parents: list[dict[str, str]], **facts: Any) -> None:
        used_attributes = {name: value for name, value in facts.items() if name in attributes}
        entities.append({"uid": uid, "attrs": used_attributes, "parents": parents})

    add_entity(
        _build_entity_uid("Subject", request.subject if "Subject" in named else ""),
        [
            _build_entity_uid("AuthorityClass", name)
            for name in expand_class_ancestors(request.classes, request.class_parents)
        ],
        member=request.member,
        kind=request.kind,
        depth=len(request.delegators),
        delegators=sorted(request.delegators),
    )
    data_classes = [
        _build_entity_uid("DataClass", name) for name in expand_class_ancestors(request.data_classes, {})
    ]
    add_entity(asset, data_classes, writer=request.writer, realm=request.realm, name=request.asset)
    for position, (column_class, is_named) in enumerate(groups):
        column = _build_entity_uid("Column", str(position))
        add_entity(column, [asset], column_class=column_class, named=is_named, asset={"__entity": asset})
    return _json.encode(entities).decode()


@functools.lru_cache(maxsize=CACHED_ENTITY_SETS_MAX)
def _parse_entities(text: str) -> cedarpy.Entities:
    entities: cedarpy.Entities = _cedarpy.Entities.from_json_str(text)
    return entities


@functools.cache
def _get_cedar_version() -> str:
    return metadata.version("cedarpy")


def check_cedar_version(release: str) -> EngineError | None:
    """Return an error if `release` isn't the required Cedar release, or else `None`."""
    if release.startswith(f"{ENGINE}."):
        return None
    return EngineError("policy_engine_unknown", f"expected Cedar {ENGINE}, found {release}")


# Converting Cedar's results to an outcome


@dataclass(slots=True)
class _OutcomeBuilder:
    """An accumulator for the effects that the matching rules have on an outcome."""

    mode: OutcomeKind = OutcomeKind.EXECUTE
    rules: dict[str, tuple[Rule, set[int]]] = field(default_factory=dict[str, tuple[Rule, set[int]]])
    uncovered: set[int] = field(default_factory=set[int])
    excluded: set[int] = field(default_factory=set[int])
    needs: list[Need] = field(default_factory=list[Need])
    obligations: list[Obligation] = field(default_factory=list[Obligation])
    causes: list[Cause] = field(default_factory=list[Cause])

    def restrict_mode_to(self, mode: OutcomeKind) -> None:
        if mode.rank < self.mode.rank:
            self.mode = mode

    def add_forbid_rule(self, rule: Rule, columns: Iterable[int]) -> None:
        """Record a matching `forbid` rule, for the given column indices or, if there are none, for the whole output."""
        known = self.rules.get(rule.id)
        if known is None:
            known = self.rules[rule.id] = (rule, set())
            self.needs.extend(rule.effects.needs)
            self.restrict_mode_to(rule.effects.mode)
        known[1].update(columns)


def _truncate_name_list(names: list[str], chars_max: int) -> list[str]:
    """Return as many leading `names` as fit in `chars_max` characters when joined with commas."""
    ends = itertools.accumulate(len(name) + 1 for name in names)
    return names[: sum(end <= chars_max + 1 for end in ends)]


class _RuleEvaluator:
    """A single evaluation of Cedar rules against one request. It must run on a thread with a large stack."""

    def __init__(self, rules: CompiledRules, request: PolicyRequest) -> None:
        self._rules = rules
        self._request = request
        self._full = build_full_extent(request.items, len(request.columns))
        self._entities: str | None = None
        self._groups: dict[_Group, list[int]] = {}
        for index, column in enumerate(request.columns):
            self._groups.setdefault((column.column_class, column.named), []).append(index)
        self._columns = (*request.columns, *request.undeclared)
        for index, column in enumerate(self._columns):
            for name, _ in column.inherited_classes:
                self._groups.setdefault((name, column.named), []).append(index)
        self._explicitly_exported = self._find_explicitly_exported_columns()
        self._blocking_rules: dict[_Group, set[str]] = {}
        """The IDs of the `forbid` rules that match each column group, plus an empty ID if no `permit` matches it."""

    def _find_explicitly_exported_columns(self) -> set[int]:
        """Return the indices of the columns that an export setting allows to be exported despite having a class."""
        export = self._request.export
        notes = self._request.notes
        if export is None:
            return set()
        settings = get_export_settings(export)
        indexed_columns = enumerate(self._columns)
        if not export.any_column and not export.columns:
            # The allowlist is empty, so no column is permitted. The classes come from the inputs, whose data the step
            # may send elsewhere without Comity seeing it.
            return {index for index, _ in indexed_columns}
        declared = enumerate(self._request.columns)
        copies = [note for note in notes if note.copy_of]
        return {
            index
            for index, column in declared
            if settings.allows_classified_column(column.name, column.get_all_classes(), copies)
        }

    def compute_outcome(self) -> Outcome:
        problem = check_cedar_version(_get_cedar_version())
        if problem is not None:
            raise problem
        count = len(self._groups)
        if count > COLUMN_GROUPS_MAX:
            parameters: dict[str, Parameter] = {"groups": count, "groups_max": COLUMN_GROUPS_MAX}
            cause = Cause(code="column_groups_many", parameters=parameters)
            return Outcome(mode=OutcomeKind.REFUSE, extent=self._full, causes=(cause,))
        builder = _OutcomeBuilder()
        self._evaluate_materialize_rules(builder)
        if self._groups:
            self._evaluate_column_rules(builder)
        self._apply_export_allowlist(builder)
        return self._build_outcome(builder)

    def _evaluate_materialize_rules(self, builder: _OutcomeBuilder) -> None:
        asset = self._request.asset if "Asset" in self._rules.referenced_types else ""
        (satisfied,) = self._match_rules(self._rules.materialize, "materialize", (asset,))
        if not any(rule.effect == "permit" for rule in satisfied):
            builder.restrict_mode_to(OutcomeKind.REFUSE)
            builder.causes.append(Cause(code="no_authority"))
        for rule in satisfied:
            if rule.effect == "forbid":
                builder.add_forbid_rule(rule, ())
                self._add_rule_obligations(rule, builder)

    def _evaluate_column_rules(self, builder: _OutcomeBuilder) -> None:
        columns = tuple(map(str, range(len(self._groups))))
        results = self._match_rules(self._rules.include, "include", columns)
        for (group, indices), satisfied in zip(self._groups.items(), results, strict=True):
            self._blocking_rules[group] = {rule.id for rule in satisfied if rule.effect == "forbid"}
            if not any(rule.effect == "permit" for rule in satisfied):
                self._blocking_rules[group].add("")
                builder.uncovered.update(indices)
                builder.excluded.update(indices)
            for rule in satisfied:
                if rule.effect == "forbid":
                    self._apply_column_forbid_rule(rule, indices, builder)

    def _apply_column_forbid_rule(self, rule: Rule, indices: list[int], builder: _OutcomeBuilder) -> None:
        if rule.effects.mode is not OutcomeKind.RESTRICT:
            builder.add_forbid_rule(rule, indices)
            return
        export = self._request.export
        is_overridden = export is not None and rule.id in export.lifts
        if is_overridden:
            indices = [index for index in indices if index not in self._explicitly_exported]
        if indices:
            builder.add_forbid_rule(rule, indices)
            builder.excluded.update(indices)

    def _apply_export_allowlist(self, builder: _OutcomeBuilder) -> None:
        """Withhold the columns that aren't on an export's allowlist.

        Columns of the class `personal` are withheld too, unless an export setting, such as a mask, explicitly allows
        them.
        """
        export = self._request.export
        if export is None:
            return
        if export.any_column:
            return
        settings = get_export_settings(export)
        columns = dict(enumerate(self._request.columns))
        builder.restrict_mode_to(OutcomeKind.RESTRICT)
        builder.causes.append(
            Cause(code="columns_listed") if export.columns else Cause(code="columns_unlisted")
        )
        builder.excluded.update(
            index for index, column in columns.items() if not settings.is_allowlisted(column.name)
        )
        personal = {
            index for index, column in columns.items() if PERSONAL in column.get_all_classes()
        } - self._explicitly_exported
        if personal:
            names = _truncate_name_list(
                [columns[index].name for index in sorted(personal)], CAUSE_COLUMNS_CHARS_MAX
            )
            builder.excluded.update(personal)
            builder.causes.append(Cause(code="personal_kept", parameters={"columns": ",".join(names)}))

    def _add_rule_obligations(self, rule: Rule, builder: _OutcomeBuilder) -> None:
        for obligation in rule.effects.obliges:
            if self._request.resolves_column_names and obligation.code in VALUE_OBLIGATIONS:
                builder.obligations += attach_obligation_columns(
                    obligation, self._request.columns, self._request.undeclared
                )
            elif obligation.code != "min_group_rows" or obligation.parameters.keys() & {"column", "columns"}:
                builder.obligations.append(obligation)
            elif self._request.rows_by:
                parameters = {**obligation.parameters, "column": self._request.rows_by}
                builder.obligations.append(Obligation(code=obligation.code, parameters=parameters))
            else:
                # Without a column to group the rows by, the obligation can't be met, so nothing may be written.
                builder.restrict_mode_to(OutcomeKind.REFUSE)
                builder.causes.append(Cause(code="rows_by_missing", rule=rule.id))

    def _build_outcome(self, builder: _OutcomeBuilder) -> Outcome:
        causes = builder.causes
        if builder.uncovered:
            causes.append(
                Cause(code="no_authority", parameters=self._build_cause_parameters(builder.uncovered, ""))
            )
        for rule, indices in builder.rules.values():
            parameters = self._build_cause_parameters(indices, rule.id)
            causes.append(Cause(code=rule.effects.reason, rule=rule.id, parameters=parameters))
        extent = self._full
        if builder.excluded:
            permitted = set(range(len(self._request.columns))) - builder.excluded
            extent = Extent(items=extent.items, columns=convert_indices_to_ranges(permitted))
            builder.restrict_mode_to(OutcomeKind.RESTRICT)
            builder.obligations += [
                Obligation(
                    code=WITHOUT_CLASS, parameters={"class": self._columns[index].inherited_classes[0][0]}
                )
                for index in builder.excluded
                if index >= len(self._request.columns)
            ]
        outcome = Outcome(
            mode=builder.mode,
            extent=extent,
            obligations=merge_reasons(tuple(builder.obligations)),
            needs=merge_reasons(tuple(builder.needs)),
            causes=merge_reasons(tuple(causes)),
        )
        return normalize_outcome(outcome, self._full)

    def _build_cause_parameters(self, indices: set[int], rule: str) -> dict[str, Parameter]:
        """Return the details for a cause that reports which columns a rule blocked, or which no rule permitted.

        They list the affected columns, and the inherited classes that made the rule match.
        """
        declared = [self._columns[i].name for i in sorted(indices) if i < len(self._request.columns)]
        names = _truncate_name_list(declared, CAUSE_COLUMNS_CHARS_MAX)
        labels: list[tuple[str, str]] = []
        for index in indices:
            column = self._columns[index]
            for inherited_class, assigned_in in column.inherited_classes:
                if rule not in self._blocking_rules[inherited_class, column.named]:
                    continue
                if column.name and rule in self._blocking_rules[column.column_class, column.named]:
                    continue
                labels.append((inherited_class, assigned_in))
        parameters: dict[str, Parameter] = {
            "columns": ",".join(names),
            "columns_more": len(declared) - len(names),
            "column_classes": ",".join(
                _truncate_name_list(sorted({name for name, _ in labels}), NAME_BYTES_MAX)
            ),
            "classed_in": ",".join(
                _truncate_name_list(sorted({at for _, at in labels if at}), NAME_BYTES_MAX)
            ),
        }
        return {name: value for name, value in parameters.items() if value}

    def _match_rules(
        self, action_rules: ActionRules, action: Action, resources: tuple[str, ...]
    ) -> tuple[tuple[Rule, ...], ...]:
        """Return the matching Cedar rules for each of `resources`, which identify an asset or its columns."""
        if action_rules.policies is None:
            return tuple(action_rules.rules for _ in resources)
        context = build_context_json(self._request, action_rules.facts)
        if self._entities is None:
            # Columns are included only if column rules are evaluated. Both actions then share the entities, because
            # parsing entities is slow.
            groups = self._groups if self._rules.include.policies is not None else ()
            self._entities = build_entities_json(
                self._request, groups, self._rules.attributes, self._rules.referenced_types
            )
        subject = self._request.subject if "Subject" in self._rules.referenced_types else ""
        is_short = len(context) + len(self._entities) <= CACHED_FACTS_CHARS_MAX
        query = _query_cedar if is_short else _query_cedar.__wrapped__
        return query(action_rules, action, subject, resources, context, self._entities)


@functools.lru_cache(maxsize=CACHED_RESULTS_MAX)
def _query_cedar(
    action_rules: ActionRules,
    action: Action,
    subject: str,
    resources: tuple[str, ...],
    context: str,
    entities: str,
) -> tuple[tuple[Rule, ...], ...]:
    """Run Cedar and return the matching rules for each of `resources`, which identify an asset or its columns.

    The result depends only on the arguments, so it can be cached.
    """
    kind = "Asset" if action == "materialize" else "Column"
    requests = [
        {
            "principal": _build_entity_uid("Subject", subject),
            "action": _build_entity_uid("Action", action),
            "resource": _build_entity_uid(kind, resource),
            "context": context,
        }
        for resource in resources
    ]
    results = _cedarpy.is_authorized_batch(requests, action_rules.policies, _parse_entities(entities))
    if len(results) != len(resources):
        raise EngineError(
            "policy_no_decision", f"Cedar returned {len(results)} results for {len(resources)} requests"
        )
    return tuple(_extract_matched_rules(action_rules, result) for result in results)


def _extract_matched_rules(action_rules: ActionRules, result: Any) -> tuple[Rule, ...]:
    """Return the matching rules that a Cedar `AuthzResult` reports, in source order.

    The order within the result itself varies between runs.
    """
    diagnostics = result.diagnostics
    if diagnostics.errors:
        # Cedar skips a rule that raises an error and decides without it, so a failing `forbid` would allow the request.
        detail = "; ".join(sorted(diagnostics.errors))
        raise EngineError("policy_stack" if "recursion limit" in detail else "policy_rule_error", detail)
    reasons = diagnostics.reasons
    if result.decision is not (cedarpy.Decision.Allow if reasons else cedarpy.Decision.Deny):
        raise EngineError("policy_no_decision", result.decision.value)
    ids: dict[str, str] = result.diagnostics.id_annotations_by_reason
    positions = sorted(int(reason.removeprefix("policy")) for reason in reasons)
    satisfied = tuple(action_rules.rules[position] for position in positions)
    if [rule.id for rule in satisfied] != [ids[f"policy{position}"] for position in positions]:
        raise EngineError(
            "policy_engine_failed", "Cedar returned rule positions that do not match the rule IDs"
        )
    return satisfied
