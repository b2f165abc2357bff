"""The first page: the organization's assets and exports, what has left, what was refused, and the problems of its node.

It covers all coalitions of the node. The records are read in portions, so that votes do not wait.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import trio

from comity.attestation.evaluation.inherited_classes import labels_of, listing, packed
from comity.node.api.context import in_turns
from comity.node.coalition.epoch_proposals import proposals
from comity.node.coalition.personal_column_names import looking_personal
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import standing
from comity.node.core.peers import PeerConnection
from comity.node.core.service import CoalitionService
from comity.node.derived_state.automation_credentials import usual_realm
from comity.node.derived_state.exports import review_command
from comity.node.derived_state.listing_quotas import fair_share
from comity.node.store.head_names import filed_as
from comity.node.store.queries import heads_by_asset
from comity.node.store.rows import DAY_S, filed_of
from comity.node.views import intents_and_decisions
from comity.node.views.exports import export_states
from comity.node.views.health import health
from comity.node.views.intents_and_decisions import decision_row
from comity.node.views.invalidated_versions import own_wrong
from comity.node.views.outflow import EgressPath, EgressTracker
from comity.node.views.paging import LISTED_MAX, newest_stored
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import PLAIN
from comity.protocol.decision_inputs.extracts import source_of
from comity.protocol.pooling.records import is_for_questions
from comity.protocol.serialization.name_escaping import column_as_written
from comity.protocol.serialization.verified import is_decision

DAYS: Final = 30
"""The days that the page looks back. The uses of each asset, and a report, go further."""
REFUSALS_MAX: Final = 5
"""The refusals that are named. *Decided* lists more."""
ASSETS_AT_ONCE: Final = 20
"""The number of assets to read before other work gets its turn: about a hundredth of a second."""
ASSETS_PER_SECOND: Final = 100
"""An answer is given again for one second for each so many assets. So open pages take little of a large node's time."""


class OverviewBuilder:
    """Makes the answers for the first page, one at a time."""

    def __init__(self) -> None:
        self._outflows = defaultdict[bytes, EgressTracker](EgressTracker)
        self._lock = trio.Lock()
        self._last: dict[str, Any] = {}
        self._good_until = -float("inf")

    async def shown(
        self, coalitions: Sequence[tuple[CoalitionService, Mapping[str, PeerConnection]]]
    ) -> dict[str, Any]:
        """The answer. Each coalition comes with what its transport has seen of other nodes."""
        asked, first = trio.current_time(), coalitions[0][0]
        async with self._lock:
            if asked >= self._good_until:
                began = trio.current_time()
                self._last = await in_turns(first, self.read(first.core))
                self._good_until = began + self._last["assets_count"] // ASSETS_PER_SECOND
        states = [
            await service.call(_coalition_health, service.core, service.connected(), seen)
            for service, seen in coalitions
        ]
        return self._last | {"coalitions": [state for state in states if state]}

    def read(self, first: CoalitionCore) -> Iterator[dict[str, Any] | None]:
        """Yield None between two portions of the records, and then the answer without `coalitions`."""
        now = first.clock.now()
        since, assets, left = now - DAYS * DAY_S, dict[str, Any](), dict[EgressPath, int]()
        refused, refusals, exports = list[Any](), 0, list[dict[str, Any]]()
        for core in first.coalitions:
            yield from _add_assets(core, assets)
            yield from _add_exports(core, exports)
            for way, at in (yield from self._outflows[core.coalition].since(core, since)).items():
                left[way] = max(at, left.get(way, 0))
            refusals += len(core.store.places("refusal", since, 0))
            yield None
            refused += _newest_refusals(core, since)
        rows = sorted(assets.values(), key=lambda row: (not row["classed"], not row["guessed"], row["asset"]))
        exits = sorted(left, key=lambda way: (-left[way], way))
        listed = set(fair_share(exits, lambda way: way.to, LISTED_MAX))
        yield {
            "member": first.identity.member,
            "days": DAYS,
            "assets": rows[:LISTED_MAX],
            "assets_count": len(rows),
            "exports": sorted(exports, key=lambda row: not row["review"])[:LISTED_MAX],
            "exports_count": len(exports),
            "classes": Counter(name for row in rows for name in row["classes"]).most_common(),
            "left": [way._asdict() | {"at": left[way]} for way in exits if way in listed],
            "left_count": len(exits),
            "refused": sorted(refused, key=lambda row: -row["t"])[:REFUSALS_MAX],
            "refused_count": refusals,
            "audit_mode": first.read_audit_mode().patterns,
        }


def _add_assets(core: CoalitionCore, rows: dict[str, Any]) -> Generator[None, None, None]:
    """Add the classes of the newest version of each own asset. If it has partitions, the last one counts."""
    governance, own = core.holdings.governance(), core.holdings.epoch.members.get(core.identity.member)
    domains = [filed_as(domain, usual_realm(core)) for domain in (own.namespaces if own else ())]
    assets = (heads for domain in domains for heads in heads_by_asset(core.store, domain, core.coalition))
    for number, heads in enumerate(assets):
        listed = (head for head in reversed(heads) if not is_for_questions(head.asset))
        stands = next(filter(None, (standing(core.holdings, head) for head in listed)), None)
        for record in core.store.get([stands.actuation] if stands else ()):
            version, state = filed_of(record, 0).read(MaterializationRecord), record.header.governance
            if governance is None or version is None or state is None or source_of(version.asset):
                continue
            entries = (*state.column_classes, *packed(governance, listing(governance, version.asset)))
            labels = labels_of(governance, entries, version.content.columns, version.asset)
            # Another coalition may have classed it already.
            row = rows.setdefault(version.asset, {"asset": version.asset, "classes": [], "classed": {}})
            row["classes"] = sorted({*row["classes"], *state.data_classes})
            names = {column_as_written(name): {pair[0] for pair in labels[name]} - {PLAIN} for name in labels}
            for name in filter(names.get, names):
                row["classed"][name] = sorted({*row["classed"].get(name, ()), *names[name]})
            row["guessed"] = [
                name for name in looking_personal(version.asset, names) if name not in row["classed"]
            ]
            row["columns"] = len(names)
        if number % ASSETS_AT_ONCE == 0 or len(heads) > LISTED_MAX:
            yield


def _add_exports(core: CoalitionCore, rows: list[dict[str, Any]]) -> Generator[None, None, None]:
    """Add each export with its columns by their state, as the review shows them."""
    if (governance := core.holdings.governance()) is None:
        return
    for export in export_states(core, governance):
        by_state: dict[str, list[str]] = {}
        for column in export.columns:
            by_state.setdefault(column.state, []).append(column.name)
        rows.append(
            {
                "asset": export.asset,
                "coalition": core.name if core.coalitions.are_several else "",
                "kind": export.kind,
                "columns": by_state,
                "is_unseen": export.is_unseen,
                "own_writes": export.own_writes,
                "review": review_command(core) if export.is_undecided else "",
            }
        )
        yield


def _newest_refusals(core: CoalitionCore, since: int) -> Iterable[Any]:
    for stored in newest_stored(core, ("refusal",), REFUSALS_MAX):
        if stored.header.at >= since and is_decision(held := core.holdings.get(stored.id)):
            row = decision_row(core, held)
            causes = intents_and_decisions.intent(core, held.body.intent)["causes"] if row["slots"] else []
            yield {**row, "causes": causes}


def _coalition_health(
    core: CoalitionCore, connected: frozenset[str], seen: Mapping[str, PeerConnection]
) -> Any:
    """The problems that the node sees in a coalition, and the changes and wrong versions that wait in it."""
    if core not in core.coalitions.present():
        return None
    where = f"{core.name}: " if core.coalitions.are_several else ""
    problems = [
        problem if problem["check"] == "coalition" else problem | {"sentence": where + problem["sentence"]}
        for problem in health(core, connected, seen)
    ]
    return {
        "name": core.name,
        "problems": problems,
        "changes": sum(proposal["state"] in ("signing", "ballot") for proposal in proposals(core)),
        "wrong": sum(version.newest for version in own_wrong(core)),
    }
