"""The governance state of data: the owners, restrictions and other facts that stay with data wherever it goes.

Voters compute it with the decision, the permit carries it, and every actuation states it in its header.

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
    """The facts that a consumer must know about data before it may use the data.

    `owners` are the organizations that decide about the use of the data: the writer, and the owners of its inputs
    until they release it. `tier` is the trust tier of the context that made the data. `restrictions` are the
    obligations under which the data and its inputs were made. `column_classes` are the classes of its columns; editions
    before the third leave them out. From tier 2 on, votes and permits have `context_key`, the key that has to sign the
    output. The state of the output itself does not. `vouched` says that the data were made only from data for which
    recognised coalitions had vouched at that time.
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
