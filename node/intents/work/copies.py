"""Copies of versions for partners: whether policy allows them, and notes of those that only a wildcard makes.

The node keeps a note of each such asset in its home until the asset is published by its name. `comity node doctor`
reads the notes (`node/maintenance/doctor_home.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

import msgspec

from comity.attestation.judgement.claims import permitted_items
from comity.attestation.machines.aftermath import out_of_date
from comity.attestation.machines.deletions import EXCHANGE
from comity.attestation.machines.releasing import (
    COPY_WAITS,
    Lacking,
    has_results,
    lacking,
    recipients_waited_for,
    release,
    released,
)
from comity.attestation.policy.releases import checks_versions
from comity.node.client.forms import GovernanceForm, PublishedForm, TermForm
from comity.node.client.governance_forms import (
    EVERYBODY,
    ApprovedCopy,
    KeptResults,
    ReleaseAnswer,
    ReleaseForm,
)
from comity.node.client.problems import Refused, not_found
from comity.node.core.core import Core
from comity.node.core.vouching import owners_withdrawn
from comity.node.facts.assets import ADOPTION, governance_in, named_here
from comity.node.facts.results import (
    Result,
    approvals_of,
    lacking_for,
    own_slots,
    result_of,
    results_in,
    together,
)
from comity.node.facts.sealing import must_be_sealed
from comity.node.facts.unconfirmed import approvers_waiting, term_of
from comity.node.facts.versions import held_version
from comity.node.home.copy_notes import Note
from comity.node.home.home import Home
from comity.node.home.owner_files import write_file
from comity.node.intents.drafting.lists import require_lists_of_version
from comity.node.intents.work.old_versions import old_version
from comity.node.intents.work.reported_refusals import forget_copies
from comity.node.intents.work.sidecars import sidecar_for
from comity.node.messages.copy_causes import copy_ended, copy_lacks, crossing_ended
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
    records = {core: made, **dict(core.coalitions.twins(core, made))}
    sharing = _sharing(records, form.member)
    if len(sharing) != 1:
        return ReleaseAnswer(False, [], [], [_not_shared(made.body.asset, form.member, sharing)], "", "")
    try:
        core.require_signing()
        require_lists_of_version(core, records.values(), made.header.realm)
    except Refused as exc:
        return ReleaseAnswer(False, [], [], [term_of(exc)], "", "")
    if form.copying and not form.sealed and must_be_sealed(core, made):
        text = f"policy seals {made.body.asset}, and this version is in clear: run `comity key seal` on its store"
        return ReleaseAnswer(
            False, causes=[TermForm("copy_not_sealed", {"asset": made.body.asset}, message=text)]
        )
    core = sharing[0]
    made, state = _own_version(core, records[core].id)
    members = core.holdings.epoch.members
    # A coalition of one has nobody else yet: then the release has to be for everybody.
    others = [each for each in members if each != core.identity.member] or [EVERYBODY]
    now = core.clock.now()
    readers = others if form.member == EVERYBODY else [form.member]
    lacked = {
        each: {member: lacking(each.holdings, governance_in(each), twin, member, now) for member in readers}
        for each, twin in records.items()
    }
    found = {member: together(each[member] for each in lacked.values()) for member in readers}
    results = {each: result for each, twin in records.items() if (result := _result(each, twin, form))}
    ended = [
        copy_ended(made.body, each.to, each.state, each.reason) for each in results.values() if each.reason
    ][:1]
    withdrawn = owners_withdrawn(core, made, form.member)
    allowed = not ended and not withdrawn and not any(found.values())
    record = released(core.holdings, made, form.member)
    if record is None and allowed and form.copying:
        approvals = (said.id for each in results.items() for said in approvals_of(*each))
        said = release(core.identity.author, made, form.member, now, *approvals)
        # A recipient reads the version that it got last, so it has to know of the copy.
        core.publish(
            [said], {*state.owners, *(found if results else ())} & set(members), durable=bool(results)
        )
        record = said.id
        for each in core.coalitions:
            forget_copies(each, made.body.asset)
    wanted = {name for each in found.values() for name in each.approvals}
    lacks = ended or _lacks(core, made.body, lacked, form.member if results else "")
    lacks += (crossing_ended(made.body, form.member, owner) for owner in withdrawn)
    return ReleaseAnswer(
        allowed,
        sorted({name for each in found.values() for name in each.needed}),
        sorted({name for each in found.values() for name in each.withheld}),
        lacks + [term for each in records for term in approvers_waiting(each, wanted)][:1],
        record.hex() if record is not None else "",
        sidecar_for(core, made.id) if allowed and form.copying else "",
        _kept(core, made.body.asset, made.body.partition, made.header.realm).digests
        if any(has_results(each.holdings) for each in core.coalitions)
        else None,
        bool(results),
        old_version(core, made.body.previous, EXCHANGE) if form.copying and made.body.previous else None,
    )


def _lacks(
    shared: Core, made: Actuation, lacked: Mapping[Core, Mapping[str, Lacking]], result_for: str
) -> list[TermForm]:
    """The causes of each coalition. They name it, unless only the recipient's coalition has releases."""
    is_named = any(each.policy.releases for core in lacked if core is not shared for each in core.policies)
    said: dict[str, TermForm] = {}
    for core, found in lacked.items():
        # One approval of a version serves all readers of a shared location, so one command is named.
        for member, each in ({result_for: together(found.values())} if result_for else found).items():
            said |= {term.message: term for term in copy_lacks(made, member, each, core.name * is_named)}
    return list(said.values())


def _result(core: Core, made: VerifiedRecord[Actuation], form: ReleaseForm) -> Result | None:
    """A version as a result of one coalition; None if it needs no approval of its own. Records that a copy waits."""
    if not has_results(core.holdings):
        return None
    if form.member not in recipients_waited_for(core.holdings, made):
        lacks = together(lacking_for(core, made, form.member).values())
        if lacks.withheld or not lacks.each_version:
            return None
        if form.copying:
            waits = release(core.identity.author, made, form.member, core.clock.now(), claim=COPY_WAITS)
            core.publish([waits], (), durable=True)
    return result_of(core, made, form.member, again=True)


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
    approved = [
        ApprovedCopy(r.to, r.made.id.hex(), digests[r.made.id]) for r in results if r.state != "waiting"
    ]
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


def _sharing(cores: Iterable[Core], member: str) -> list[Core]:
    """Those of the coalitions of a version in which it could be given to a member, or to everybody.

    Raises:
        Refused: `form_invalid`: the only coalition of the node does not have the member.
    """
    cores = list(cores)
    every, present = cores[0].coalitions, cores[0].coalitions.present()
    if member == EVERYBODY:
        # The members of a coalition that the organization has left may still read the location.
        is_alone = all(each.is_alone for each in every)
        return cores[:1] if is_alone else [each for each in cores if each in present and not each.is_alone]
    if not every.are_several and member not in cores[0].holdings.epoch.members:
        raise Refused("form_invalid", f"member: {member!r:.80} is not a member of the coalition", 422)
    return [each for each in cores if each in present and member in each.holdings.epoch.members][:1]


def _not_shared(asset: str, member: str, sharing: Sequence[Core]) -> TermForm:
    """Why a copy is not made: its sidecar would show the records of a coalition to somebody outside of it."""
    names, whom = " and ".join(each.name for each in sharing), "partners" if member == EVERYBODY else member
    message = (
        f"{names} have each decided on {asset}, so name a location for each member instead of one for everybody"
        if sharing
        else f"no coalition with {whom} has decided on this version of {asset}: its policy has to cover it"
    )
    return TermForm("copy_not_shared", {"asset": asset, "member": member}, message=message)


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
