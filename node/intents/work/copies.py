"""Copies of versions for partners: whether policy allows them, and notes of those that only a wildcard makes.

The node keeps a note of each such asset in its home until the asset is published by its name. `comity node doctor`
reads the notes (`node/maintenance/doctor_home.py`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Literal

import msgspec

from comity.attestation.judgement.claims import permitted_items
from comity.attestation.machines.aftermath import out_of_date
from comity.attestation.machines.deletions import EXCHANGE
from comity.attestation.machines.releasing import (
    COPY_WAITS,
    has_results,
    recipients_waited_for,
    release,
    released,
)
from comity.attestation.policy.releases import checks_versions
from comity.node.clearance.clearing import Cleared, NotCleared, clear
from comity.node.clearance.copies import copy_causes, copy_request, results_in
from comity.node.clearance.request import Request, Unmet
from comity.node.client.forms import GovernanceForm, PublishedForm
from comity.node.client.governance_forms import (
    EVERYBODY,
    ApprovedCopy,
    KeptResults,
    ReleaseAnswer,
    ReleaseForm,
)
from comity.node.client.problems import Refused, not_found
from comity.node.core.core import Core
from comity.node.core.reach import OUT
from comity.node.facts.assets import ADOPTION, named_here
from comity.node.facts.results import approvals_of, lacking_for, merged, own_slots, sharing
from comity.node.facts.versions import held_version
from comity.node.home.copy_notes import Note
from comity.node.home.home import Home
from comity.node.home.owner_files import write_file
from comity.node.intents.work.old_versions import old_version
from comity.node.intents.work.reported_refusals import forget_copies, note_held_back
from comity.node.intents.work.sidecars import sidecar_for
from comity.node.messages.terms import governance_form
from comity.node.store.head_names import filed_as
from comity.protocol.execution import Actuation, Intent, Permit
from comity.protocol.extracts import source_of
from comity.protocol.governance_state import GovernanceState
from comity.protocol.identifiers import sha256
from comity.protocol.verified import VerifiedRecord, is_a


def releasable_to(core: Core, actuation: bytes, form: ReleaseForm) -> ReleaseAnswer:
    """Whether a member, or everybody else, may get a copy of a version of this organization now.

    If the copy is about to be made, the release is recorded first, and the owners of the data are told.

    Raises:
        Refused: `not_found`: this organization has made no such version; `form_invalid`; `governance_missing`.
    """
    core = core.coalitions.holder(actuation, core)
    made, _ = _own_version(core, actuation)
    is_known = form.member == EVERYBODY or form.member in core.holdings.epoch.members
    if not is_known and not core.coalitions.are_several:
        raise Refused("form_invalid", f"member: {form.member!r:.80} is not a member of the coalition", 422)
    request = copy_request(core, made, form.member, in_clear=form.copying and not form.sealed)
    try:
        answer = _leave(clear(request), copying=form.copying)
    except NotCleared as refusal:
        if refusal.code == OUT:
            raise
        answer = _no_leave(request, refusal.unmet, copying=form.copying)
    lacks, slot = merged(lack.lacking for lack in request.lacks), (made.body.asset, made.body.partition)
    answer = replace(answer, approvals=sorted(lacks.needed), withheld=sorted(lacks.withheld))
    if any(has_results(holder.holdings) for holder in core.coalitions):
        kept = _kept(core, *slot, made.header.realm).digests
        answer = replace(answer, kept=kept, each_version=bool(request.results))
    previous = next((shared.body.previous for _, shared in sharing(core, made, form.member)), None)
    if form.copying and previous is not None:
        return replace(answer, old=old_version(core.coalitions.holder(previous, core), previous, EXCHANGE))
    return answer


def _leave(cleared: Cleared[Literal["copy"]], *, copying: bool) -> ReleaseAnswer:
    """Allow a copy. If it is about to be made, its record is stored first, and its sidecar comes with the answer."""
    request = cleared.request
    (version,), receiver = request.versions, request.receiver
    ((core, made),) = sharing(*version, receiver)
    record = released(core.holdings, made, receiver)
    if not copying:
        return ReleaseAnswer(True, record=record.hex() if record else "")
    _note_waiting(request)
    forget_copies(core, made, receiver)
    if record is None:
        approvals = (approval.id for twin in request.records for approval in approvals_of(*twin, receiver))
        copy = release(core.identity.author, made, receiver, core.clock.now(), *approvals)
        told = set(made.header.governance.owners if made.header.governance else ())
        if any(has_results(holder.holdings) for holder in core.coalitions):
            # A recipient reads the version that it got last, so it has to know of the copy.
            told.update(lacking_for(core, made, receiver))
        core.publish([copy], told & core.holdings.epoch.members.keys(), durable=bool(request.results))
        record = copy.id
    return ReleaseAnswer(True, record=record.hex(), sidecar=sidecar_for(core, made.id))


def _no_leave(request: Request[Literal["copy"]], unmet: Sequence[Unmet], *, copying: bool) -> ReleaseAnswer:
    ((core, made),) = request.versions
    records = [
        released(holder.holdings, twin, request.receiver)
        for holder, twin in sharing(core, made, request.receiver)
    ]
    if copying:
        note_held_back(core, made, request.receiver)
    if copying and len(records) == 1 and not core.is_set_back:
        _note_waiting(request)
    record = next(filter(None, records), b"")
    return ReleaseAnswer(False, causes=copy_causes(request, unmet), record=record.hex())


def _note_waiting(request: Request[Literal["copy"]]) -> None:
    """Record that a store keeps a result: where its officer finds it, and where its recipient does.

    The recipient's own coalition may have no `each_version`. By this record, its steps go on reading the last copy.
    """
    receiver = request.receiver
    for version in request.results:
        checking = [(core, made) for core, made, _, lacks in request.lacks if lacks.each_version]
        for core, made in (*checking, *sharing(*version, receiver)):
            if receiver not in recipients_waited_for(core.holdings, made):
                waits = release(core.identity.author, made, receiver, core.clock.now(), claim=COPY_WAITS)
                core.publish([waits], (), durable=True)


def all_kept(core: Core) -> Iterator[list[KeptResults] | None]:
    """The versions to keep of each partition with results. Yields None between partitions, so that others get turns."""
    found: list[KeptResults] = []
    heads = ((each, head) for each in core.coalitions.present() for head in own_slots(each))
    slots = {(head.asset, head.partition): (each, head.actuation) for each, head in heads}
    for each, version in slots.values():
        made = held_version(each, version)
        found.append(
            replace(
                _kept(core, made.body.asset, made.body.partition, made.header.realm), version=version.hex()
            )
        )
        yield None
    yield found


def _kept(core: Core, asset: str, partition: str, realm: str) -> KeptResults:
    results = [
        result
        for each in core.coalitions.present()
        for head in each.store.heads(filed_as(asset, realm), partition, coalition=each.coalition)
        for result in results_in(each, head)
        if not result.reason and not out_of_date(each.holdings, result.made.id, core.clock.now())
    ]
    results.sort(key=lambda each: -each.made.body.generation)
    digests = {each.made.id: each.made.body.content.digest.hex() for each in results}
    # A result of several coalitions is named once, by any of its ids.
    ready = {(r.to, r.made.body.generation): r.made.id for r in results if r.state != "waiting"}
    approved = [ApprovedCopy(to, version.hex(), digests[version]) for (to, _), version in ready.items()]
    return KeptResults(asset, partition, "", sorted(set(digests.values())), approved)


def require_store_with_copies(core: Core, intent: Intent, permit: Permit, asset: str, partition: str) -> None:
    """Refuse an output that a release gives to a partner version by version, because its store is not Comity's.

    An adoption writes nothing, and an agent's extract is no table of a store.

    Raises:
        Refused: `store_without_copies`.
    """
    if source_of(asset) or (intent.run.orchestrator, intent.run.step) == ADOPTION:
        return
    policies = [each.policy for each in core.policies]
    named = {name for each in policies for entry in each.releases for name in entry.recipients}
    for item in permitted_items(intent, permit, asset, partition):
        state = item.claim.state
        if any(checks_versions(policies, state, member) for member in named - {core.identity.member}):
            raise Refused(
                "store_without_copies",
                f"data of class {' and '.join(state.data_classes)} leave only after the approval of each version"
                f" (each_version), and Comity cannot hold back {named_here(core, asset)} in this store",
                hint="write it with GovernedFilesIOManager or comity.Files; or, if it is an internal table, give it a"
                " data class in the policy that no release with each_version covers",
            )


def published(core: Core, home: Home, actuation: bytes, form: PublishedForm) -> GovernanceForm:
    """Keep a note of a copy that a wildcard makes, and drop the note of an asset that is published by its name.

    Raises:
        Refused: `not_found`: this organization has made no such version.
    """
    made, state = _own_version(core.coalitions.holder(actuation, core), actuation)
    asset = made.body.asset
    path = home.given_away / f"{sha256(asset.encode()).hex()[:32]}.json"
    if form.wildcard:
        home.given_away.mkdir(mode=0o700, exist_ok=True)
        note = Note(asset, form.wildcard, form.copy, form.exchange, state.data_classes)
        write_file(path, msgspec.json.encode(note))
    else:
        path.unlink(missing_ok=True)
    return governance_form(state)


def _own_version(core: Core, actuation: bytes) -> tuple[VerifiedRecord[Actuation], GovernanceState]:
    made = core.holdings.get(actuation)
    state = made.header.governance if made is not None and made.member == core.identity.member else None
    if not is_a(made, Actuation) or state is None:
        kind = made.header.kind if made is not None else ""
        missing = f"no version {actuation.hex()[:16]} of this organization is held here"
        raise not_found(actuation, kind, "a version of this organization", missing, "")
    return made, state
