"""Defines the governance state: the owners, restrictions, and other facts that travel with the data.

Voters compute the state as part of a decision. It is then included in the permit and in the header of every
materialization record.

Spec: docs/spec/lineage.md.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.column_classes import ClassifiedColumns
from comity.protocol.limits import OWNERS_MAX, STATE_ENTRIES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import ClassName, Code, MemberId, PartsPerMillion, Realm


class GovernanceState(CanonicalStruct, frozen=True):
    """The owners, classes, restrictions, and other facts that a consumer must know before using the data.

    Attributes:
        tier: the trust tier of the step that produced the data.
        owners: the organizations that control the use of the data. These are the writer, and the owners of the inputs
            unless they have waived ownership.
        restrictions: the obligations under which the data and its inputs were produced.
        column_classes: the classes of the data's columns. The first two editions (versions) of the evaluation rules
            omit them.
        context_key: at tier 2 and above, the key that must sign the output. It is set in votes and permits, but not in
            the output's materialization record.
        vouched: whether everything that the data was derived from had a voucher from a recognized coalition when the
            data was written.
    """

    tier: Annotated[int, msgspec.Meta(ge=0, le=3)]
    realm: Realm
    owners: Annotated[tuple[MemberId, ...], msgspec.Meta(min_length=1, max_length=OWNERS_MAX)]
    purpose: Code
    weight: PartsPerMillion
    data_classes: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=STATE_ENTRIES_MAX)] = ()
    authority_classes: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=STATE_ENTRIES_MAX)] = ()
    restrictions: Annotated[tuple[Obligation, ...], msgspec.Meta(max_length=STATE_ENTRIES_MAX)] = ()
    column_classes: Annotated[tuple[ClassifiedColumns, ...], msgspec.Meta(max_length=STATE_ENTRIES_MAX)] = ()
    context_key: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    vouched: bool = False
