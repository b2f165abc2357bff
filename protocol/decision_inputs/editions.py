"""Defines the editions (versions) of the rules for evaluating intents, and the size limits of each edition.

An evaluation engine implements one edition, and each epoch lists the engines that it accepts. This module selects the
edition to use for an epoch.

Every member must be able to read every record, so a record may only be as large as the oldest accepted edition allows.
The record schemas and `protocol/limits.py` use the limits of the newest edition.

Spec: docs/spec/judgement.md section 4.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    PartitionGroup,
    Permit,
    Start,
    Transition,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.governance import Policy
from comity.protocol.decision_inputs.vouchers import RecognizedEpoch, Voucher
from comity.protocol.limits import (
    COLUMN_CHARS_MAX,
    COLUMNS_MAX,
    CROSSINGS_MAX,
    DEPENDENCY_RECORDS_MAX,
    INPUTS_MAX,
    LEASE_S,
    NAME_BYTES_MAX,
    PARTITION_GROUPS_MAX,
    RANGES_MAX,
    SIGNING_S_MAX,
    VOTE_BYTES_MAX,
)
from comity.protocol.pooling.records import Offer, PooledQuery
from comity.protocol.serialization.encoding import CanonicalStruct


class Edition(enum.IntEnum):
    """A version of the rules that engines use to evaluate intents."""

    FIRST = 1
    """Release 1, which supports only small intents. Vote requests list every record that is needed to verify an input.
    """
    SECOND = 2
    """Intents can be as large as real projects. Vote requests depend on the lineage of all inputs without listing it.
    """
    THIRD = 3
    """Rules propagate with the data, both to derived tables and into other coalitions."""
    FOURTH = 4
    """Hardware evidence is interpreted as its vendors intend, including longer certificate chains, host data, and
    unknown firmware. Classes also propagate to a column that a join renamed, and a policy can classify some columns
    without listing all of them. Code authors and reviewers are taken from signed records. A coalition can recognize
    another coalition.
    """
    FIFTH = 5
    """A version has a salted digest if it is sealed or if releasing it requires its own approval. A copy of a column
    under another name inherits that column's classes and masking. Rules can group rows by several columns and mask with
    any text. A policy can define tables for pooled queries.
    """
    SIXTH = 6
    """An export contains only the columns that its policy entry lists, and the entry's settings also apply to the
    classes that those columns inherit. A table definition can list thresholds that pooled queries compare a measure
    against.
    """
    SEVENTH = 7
    """Only an owner decides about its data. Approvals and reviews come from the owners, a member can certify a
    partner's credential, and a requester's own claims add less weight. A waiver of consent keeps column classes, and
    voters refuse a copy of a masked column that can't be masked.
    """


@dataclass(frozen=True, slots=True)
class EditionLimits:
    """The limits on records under one edition (version) of the rules for evaluating intents.

    Attributes:
        classes: the number of outputs in one intent. An asset counts once for each distinct set of columns that it is
            written with.
        columns: the number of columns in one table.
        column_chars: the number of code points in a column name.
        inputs: the number of versions that one asset is derived from.
        ranges: the number of ranges of column indices that one decision may use to list the allowed columns.
        late_s: for how many seconds members may keep using the old epoch after a new epoch is drafted, while the draft
            is being signed. If the old epoch is used to issue a permit after that time, later steps may not read the
            data that was written under the permit.
    """

    classes: int
    columns: int
    column_chars: int
    inputs: int
    ranges: int
    vote_bytes: int
    late_s: int


_EXTENDED_LIMITS: Final = EditionLimits(
    PARTITION_GROUPS_MAX, COLUMNS_MAX, COLUMN_CHARS_MAX, INPUTS_MAX, RANGES_MAX, VOTE_BYTES_MAX, SIGNING_S_MAX
)
EDITION_LIMITS: Final = {
    Edition.FIRST: EditionLimits(32, 1_024, NAME_BYTES_MAX, 64, 512, 65_536, LEASE_S),
    Edition.SECOND: _EXTENDED_LIMITS,
    Edition.THIRD: _EXTENDED_LIMITS,
    Edition.FOURTH: _EXTENDED_LIMITS,
    Edition.FIFTH: _EXTENDED_LIMITS,
    Edition.SIXTH: _EXTENDED_LIMITS,
    Edition.SEVENTH: _EXTENDED_LIMITS,
}
UPGRADE_NOTES: Final = {
    Edition.FIFTH: (
        (
            "New versions that are sealed or covered by each_version get a salted digest, so the digest"
            " cannot be used to confirm a guess about their content. Steps running an older version of"
            " Comity cannot write or read them."
        ),
        (
            "A column that contains values copied from a classified input column inherits that column's"
            " classes and is withheld or masked in the same way. Before this upgrade, steps only warn about"
            " such copies. To keep a copied column, list it as plain."
        ),
    ),
    Edition.SEVENTH: (
        (
            "Waivers, including existing ones, no longer remove column classes such as `personal` from derived"
            " tables, unless they were signed with `comity waive --column-classes`."
        ),
        (
            "A step that reads another member's data needs its approvals and code reviews from that data's owners,"
            " and gets no weight from the requester's own claims. For every step, an approver must be a person,"
            " and fills only one role."
        ),
    ),
}
"""The changes in behavior that a coalition sees when it upgrades to an edition without changing its policies."""


@dataclass(frozen=True, slots=True)
class LimitViolation:
    """A size or count in a record, paired with the limit that the evaluation rules place on it.

    It is reported as a violation only if `count` exceeds `limit`. `what` says what was counted, and is the name of a
    field of `EditionLimits` or of a record body.
    """

    what: str
    count: int
    limit: int


def select_engine(accepted: Iterable[bytes], engines: Mapping[bytes, Edition]) -> tuple[bytes, Edition]:
    """Choose which evaluation engine this node votes with, and return its ID and edition.

    An engine implements one edition (version) of the rules for evaluating intents. `accepted` lists the engines that
    the epoch allows, and `engines` contains those that this node supports. The oldest engine in both is chosen, so that
    all members get identical results while only some of them have upgraded.

    If no engine is in both, the node's newest engine is returned, and the node's votes will be ignored.
    """
    known = [engine for engine in accepted if engine in engines]
    chosen = min(known, key=engines.__getitem__) if known else max(engines, key=engines.__getitem__)
    return chosen, engines[chosen]


def find_limit_violation(body: CanonicalStruct, edition: Edition, size: int = 0) -> LimitViolation | None:
    """Return the first value in a record body that is too large for an edition (version) of the evaluation rules.

    Return `None` if all values are within the limits. A member that supports only that edition can't read an oversized
    record, and also rejects any other records in the same message.

    Args:
        size: the size of the body in bytes, if the body is already encoded.
    """
    return next(
        (value for value in _iter_limit_checks(body, edition, size) if value.count > value.limit), None
    )


def _iter_limit_checks(body: CanonicalStruct, edition: Edition, size: int) -> Iterator[LimitViolation]:
    limits = EDITION_LIMITS[edition]
    has_second_edition = edition >= Edition.SECOND
    has_third_edition = edition >= Edition.THIRD
    match body:
        case Intent():
            yield LimitViolation("classes", len(body.classes), limits.classes)
            parents = len(body.classes) if has_second_edition else 0
            sources = sum(group.source is not None for group in body.classes)
            yield LimitViolation("source", sources, PARTITION_GROUPS_MAX if edition >= Edition.FOURTH else 0)
            has_copies = any(note.copy_of for group in body.classes for note in group.column_notes)
            yield LimitViolation("copy_of", has_copies, edition >= Edition.FIFTH)
            yield LimitViolation(
                "closed", any(group.listed for group in body.classes), edition >= Edition.SIXTH
            )
            for group in body.classes:
                yield from _iter_group_limit_checks(
                    group, parents, limits, has_third_edition=has_third_edition
                )
        case VoteRequest():
            yield LimitViolation("lineage", body.lineage, 1 if has_second_edition else 0)
        case Vote():
            yield LimitViolation("classes", len(body.judgements), limits.classes)
            extents = (evaluation.outcome.extent for evaluation in body.judgements)
            yield from (LimitViolation("ranges", len(extent.columns), limits.ranges) for extent in extents)
            yield LimitViolation("vote_bytes", size, limits.vote_bytes)
        case Permit():
            yield LimitViolation("classes", 1 + max(claim.index for claim in body.claims), limits.classes)
            yield from (
                LimitViolation("ranges", len(claim.extent.columns), limits.ranges) for claim in body.claims
            )
        case Start():
            yield LimitViolation("last", bool(body.last), 1 if has_second_edition else 0)
        case MaterializationRecord():
            yield from _iter_column_limit_checks(body.content.columns, limits)
            yield LimitViolation(
                "inputs", len(body.inputs), limits.inputs if has_second_edition else DEPENDENCY_RECORDS_MAX
            )
            yield LimitViolation(
                "bound_by", body.content.bound_by is not None, 1 if has_second_edition else 0
            )
        case Transition():
            yield LimitViolation(
                "to", body.type == "cross" or body.to is not None, 1 if has_third_edition else 0
            )
        case Policy():
            yield from _iter_policy_limit_checks(body, edition)
        case Voucher() | RecognizedEpoch():
            yield LimitViolation("recognises", 1, edition >= Edition.FOURTH)
        case Offer() | PooledQuery():
            yield LimitViolation("tables", 1, edition >= Edition.FIFTH)
        case _:
            return


def _iter_policy_limit_checks(body: Policy, edition: Edition) -> Iterator[LimitViolation]:
    tables = [[column.name for column in rule.columns] for rule in body.assets]
    for names in (*tables, *(purpose.columns for purpose in body.purposes)):
        yield from _iter_column_limit_checks(names, EDITION_LIMITS[edition])
    column_class_count = max((len(rule.column_classes) for rule in body.assets), default=0)
    yield LimitViolation(
        "column_classes", column_class_count, COLUMNS_MAX if edition >= Edition.FOURTH else 0
    )
    yield LimitViolation(
        "each_version", any(r.each_version for r in body.releases), edition >= Edition.FOURTH
    )
    yield LimitViolation("sealed", bool(body.sealed), edition >= Edition.FOURTH)
    yield LimitViolation("recognises", bool(body.recognises), edition >= Edition.FOURTH)
    yield LimitViolation("tables", bool(body.tables), edition >= Edition.FIFTH)
    has_cutoffs = any(column.cutoffs for terms in body.tables for column in terms.columns)
    yield LimitViolation("cutoffs", has_cutoffs, edition >= Edition.SIXTH)
    yield LimitViolation("keep", any(rule.export for rule in body.assets), edition >= Edition.SIXTH)
    yield LimitViolation("closed", bool(body.closed), edition >= Edition.SIXTH)
    yield LimitViolation("classes_of_all", bool(body.column_classes), edition >= Edition.SIXTH)


def _iter_group_limit_checks(
    group: PartitionGroup, parents: int, limits: EditionLimits, *, has_third_edition: bool
) -> Iterator[LimitViolation]:
    yield from _iter_column_limit_checks(group.columns, limits)
    yield LimitViolation("parents", len(group.parents), parents)
    yield LimitViolation("column_notes", len(group.column_notes), COLUMNS_MAX if has_third_edition else 0)
    yield LimitViolation("crossings", len(group.crossings), CROSSINGS_MAX if has_third_edition else 0)
    most_inputs = max((len(item.inputs) for item in group.items), default=0)
    yield LimitViolation("inputs", max(len(group.inputs), most_inputs), limits.inputs)


def _iter_column_limit_checks(names: Sequence[str], limits: EditionLimits) -> Iterator[LimitViolation]:
    yield LimitViolation("columns", len(names), limits.columns)
    yield LimitViolation("column_chars", max(map(len, names), default=0), limits.column_chars)
