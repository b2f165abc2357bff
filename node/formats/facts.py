"""The facts that all formats tell: the decision on an output, and the versions behind a version.

The records come from the node's own store or from a bundle that it has exported, so they are not verified again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, TypeAlias

from comity.node.client.plain_values import plain
from comity.node.facts.assets import ADOPTION
from comity.node.messages.terms import cause_form
from comity.protocol.bundle import Bundle
from comity.protocol.envelope import Header, SignedRecord
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.execution import Actuation, Claim, Content, Intent, ItemClass, Permit, Refusal
from comity.protocol.outcome import Cause, Mode, indices_of, union
from comity.protocol.records import decode_body

Json: TypeAlias = Any

URN: Final = "urn:comity:"
"""The prefix of Comity's own names. They name no host, so no reader fetches anything from a stranger."""
RECORDS_CACHED_MAX: Final = 256
"""Records that stay decoded. Thousands of versions may share an intent, a permit and its votes."""


class Records:
    """Records by their ids.

    Raises:
        DecodeError: from `header` and `body`, if the record was pruned or its body was erased.
    """

    def __init__(self, find: Callable[[bytes], SignedRecord | None]) -> None:
        self._find = lru_cache(RECORDS_CACHED_MAX)(find)
        self.body: Callable[[bytes], Any] = lru_cache(RECORDS_CACHED_MAX)(self._body)

    @classmethod
    def of(cls, bundle: Bundle) -> Records:
        return cls({each.id: each for each in (*bundle.epochs, *bundle.records)}.get)

    def header(self, record: bytes) -> Header:
        return self._record(record).header

    def _body(self, record: bytes) -> Any:
        return decode_body(self._record(record))

    def _record(self, record: bytes) -> SignedRecord:
        found = self._find(record)
        if found is None:
            raise DecodeError(f"record {record.hex()[:16]} is not held here")
        return found


def class_of(intent: Intent, asset: str, partition: str) -> int:
    """The index of the class that has an output."""
    return next(
        index
        for index, group in enumerate(intent.classes)
        if group.asset == asset and group.index_of(partition) is not None
    )


def claim_of(decision: Permit | Refusal, index: int) -> Claim | None:
    claims = decision.claims if isinstance(decision, Permit) else ()
    return next((claim for claim in claims if claim.index == index), None)


def told(cause: Cause, sentences: Mapping[str, str]) -> Json:
    return {"code": cause.code, "rule": cause.rule, "message": cause_form(cause, sentences).in_words()}


def governance(records: Records, decision: bytes, index: int, sentences: Mapping[str, str]) -> Json:
    """The decision on one class of an intent, as docs/governance-facet.schema.json describes it.

    Args:
        decision: the id of a permit or a refusal.
        sentences: what the rules say to people, by their ids.
    """
    header = records.header(decision)
    decided: Permit | Refusal = records.body(decision)
    intent: Intent = records.body(decided.intent)
    group, claim = intent.classes[index], claim_of(decided, index)
    votes = {records.header(i).member: records.body(i).judgements[index].outcome for i in decided.votes}
    lowest = min((each.mode for each in votes.values()), key=lambda mode: mode.rank)
    if lowest.rank > Mode.DEFER.rank:
        # The votes permit parts that have nothing in common.
        lowest = Mode.REFUSE
    kept = indices_of(claim.extent.columns) if claim else frozenset[int]()
    return {
        "asset": group.asset,
        "outcome": str(claim.mode if claim else lowest),
        "causes": [told(cause, sentences) for cause in union(*(each.causes for each in votes.values()))],
        "purpose": intent.purpose,
        "requester": intent.requester,
        "realm": records.header(decided.intent).realm,
        "votes": {member: str(votes[member].mode) for member in sorted(votes)},
        "coalition": (header.coalition or b"").hex(),
        "epoch": records.header(decided.epoch).number,
        "intent": decided.intent.hex(),
        header.kind: decision.hex(),
        "origin": plain(intent.run),
        "owners": list(claim.state.owners) if claim else [],
        "dataClasses": list(claim.state.data_classes) if claim else [],
        "obligations": plain(claim.obligations) if claim else [],
        "columnsWithheld": [name for i, name in enumerate(group.columns) if claim and i not in kept],
    }


def file_digest(content: Content) -> str:
    """The SHA-256 of a version's file in hex; empty if its digest is of something else.

    Under the first edition only the media type says that a digest is of a table, a value or a folder.
    """
    is_file = content.bound_by is None and not content.media_type.startswith("application/vnd.comity.")
    return content.digest.hex() if is_file else ""


@dataclass(frozen=True, slots=True)
class Version:
    """A version, with the intent and the class under which it was made."""

    id: bytes
    header: Header
    made: Actuation
    intent: Intent
    index: int

    @property
    def group(self) -> ItemClass:
        return self.intent.classes[self.index]

    @property
    def is_adopted(self) -> bool:
        """Whether the data existed before, so that no step made them."""
        return (self.intent.run.orchestrator, self.intent.run.step) == ADOPTION


def name_of(made: Actuation) -> str:
    return f"{made.asset}@{made.partition}" if made.partition else made.asset


def versions_in(bundle: Bundle, records: Records) -> list[Version]:
    """The target of a bundle and all versions that it was made from, the nearest first.

    Raises:
        ConfigError: the target is not a version.
    """
    if (kind := records.header(bundle.targets[0]).kind) != "actuation":
        raise ConfigError(f"this format describes versions, and this record is a {kind}: name an asset")
    found: list[Version] = []
    waiting, seen = list(bundle.targets), set(bundle.targets)
    for each in waiting:
        made: Actuation = records.body(each)
        intent: Intent = records.body(made.intent)
        index = class_of(intent, made.asset, made.partition)
        found.append(Version(each, records.header(each), made, intent, index))
        waiting.extend(i for i in made.inputs if i not in seen)
        seen.update(made.inputs)
    return found
