"""Notes and confirms a restore, and lists the lists and credentials that wait after it, also for the doctor.

The node may run, and need not.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, Literal

import msgspec

from comity.attestation.authority.signing import key_id
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.policy.count_lint import obligations_of
from comity.attestation.policy.vocabulary import PolicyNames
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.supporting_records import chain_of
from comity.node.client.share_schemas import Share
from comity.node.coalition.cards import read_card
from comity.node.coalition.memberships import JoinedCoalition, memberships
from comity.node.core.restored_credentials import (
    RestoreEntry,
    RevocationsByKey,
    carried_over,
    taken_back_in,
    unconfirmed,
)
from comity.node.maintenance.doctor_findings import DoctorContext, DoctorFinding, not_tried, ok, warning
from comity.node.messages.escaping import word
from comity.node.node_dir.config import Config, read_config
from comity.node.node_dir.node_directory import ORGANIZATION_KEY, NodeDirectory
from comity.node.node_dir.restore_history import confirm_command, read_restores, undone_by, write_restores
from comity.node.node_dir.share_state import read_shares
from comity.node.signing.context import now
from comity.node.signing.credentials import sequence_number
from comity.node.store.history import history
from comity.protocol.bodies.governance import Credential, Suspension
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.value_obligations import LISTS
from comity.protocol.errors import ComityError
from comity.protocol.serialization.name_escaping import AssetName, assets_as_written
from comity.protocol.serialization.toml_values import date_of
from comity.protocol.serialization.verified import VerifiedRecord

_MEMORY_LOST: Final = (
    "The history of earlier responses to pooled queries has been lost. Run `comity offer` to see how to"
    " continue."
)
_CODE_UNDONE: Final = (
    " Earlier code reviews, and authorship records signed by people, are no longer valid in that coalition"
    " and must be signed again."
)


@dataclass(frozen=True, slots=True)
class AffectedCredential:
    """A credential to look at."""

    credential: str
    subject: str
    coalition: str
    state: Literal["waits", "revoked", "suspended"]


@dataclass(frozen=True, slots=True)
class RestoreReport:
    """The things that an operator has to look at after a restore.

    Attributes:
        lists, credentials, shares: those that wait.
        taken_back: credentials that only this node treats as revoked or suspended.
        undone: sentences about the changes that may be lost.
    """

    lists: list[str] = field(default_factory=list[str])
    credentials: list[AffectedCredential] = field(default_factory=list[AffectedCredential])
    taken_back: list[AffectedCredential] = field(default_factory=list[AffectedCredential])
    undone: list[str] = field(default_factory=list[str])
    shares: list[Share] = field(default_factory=list[Share])


def note_restore(home: NodeDirectory, backup: int, set_back: tuple[str, ...] = ()) -> None:
    """Note that a home was just made from a backup of some time, and has its new key.

    Raises:
        ConfigError: the card cannot be read, or the note cannot be written.
    """
    key = key_id(read_card(home.card).node_key).hex()
    write_restores(
        home, [*read_restores(home), RestoreEntry(backup, now(), sequence_number(), key, 0, set_back)]
    )


def confirm(home: NodeDirectory) -> bool:
    """Let the lists and credentials from before the last restore count again. Returns whether they were waiting.

    Raises:
        ConfigError: the note cannot be written.
    """
    restores = read_restores(home)
    if (last := unconfirmed(restores)) is not None:
        write_restores(home, [*restores[:-1], msgspec.structs.replace(last, confirmed=now())])
    return last is not None


def after_restore(home: NodeDirectory) -> RestoreReport:
    """Find the lists and credentials that wait, in all coalitions of a home.

    Raises:
        ConfigError, StoreError: the settings, all coalition files, or the version of a list cannot be read.
    """
    restores = read_restores(home)
    if not restores:
        return RestoreReport()
    config, last = read_config(home.config), unconfirmed(restores)
    held, unread = list[tuple[JoinedCoalition, RecordSet]](), list[str]()
    for membership in memberships(home):
        try:
            held.append((membership, _holdings(membership, config)))
        except ComityError as exc:
            unread.append(
                f"The lists and credentials for {membership.file.name} could not be listed:"
                f" {str(exc).removesuffix('.')}."
            )
    taken = taken_back_in((holdings for _, holdings in held), config.member)
    present = [(place, holdings) for place, holdings in held if place.belonging.part == "member"]
    listed = [
        AffectedCredential(record.id.hex(), record.body.subject, place.file.name, state)
        for place, holdings in present
        for record in holdings.every(Credential)
        if record.member == config.member
        and (state := _state_after_restore(restores, taken, holdings, record))
    ]
    listed.sort(key=lambda credential: (credential.subject, credential.coalition))
    taken_back = [credential for credential in listed if credential.state != "waits"]
    if last is None:
        return RestoreReport(taken_back=taken_back)
    lists = {name for _, holdings in present for name in _lists(holdings, config.member)}
    rules = [
        (
            f"{place.file.name} is using the rules from epoch {holdings.epoch.number}"
            f" ({date_of(holdings.epoch.body.started)}). Republish any changes that you made after that."
        )
        + (_CODE_UNDONE if holdings.edition >= Edition.FOURTH else "")
        for place, holdings in present
        if len(holdings.epoch.members) == 1 and holdings.epoch.body.started <= last.at
    ]
    return RestoreReport(
        _waiting_lists([place for place, _ in held], config, last, lists),
        [credential for credential in listed if credential.state == "waits"],
        taken_back,
        [undone_by(last), *rules, *unread, *([_MEMORY_LOST] if any(home.pooling.glob("*.offer")) else [])],
        [
            replace(share, partitioning=None)
            for place in home.coalitions()
            for share in read_shares(place).values()
            if share.to
        ],
    )


def _holdings(membership: JoinedCoalition, config: Config) -> RecordSet:
    """The rules of a coalition, and its credentials with their revocations and suspensions."""
    file, holdings = membership.file, RecordSet(ENGINES, examines=False)
    for epoch in file.epochs:
        holdings.adopt(epoch, None, file.of_kind("commit"))
    holdings.admit(record for record in file.records if record.header.kind != "epoch")
    path = membership.home.store_at(config.store)
    if path.exists():
        with history(path, holdings.epoch.coalition) as store:
            own = {r.id: r for r in store.governance("credential") if r.header.member == config.member}
            adverse = store.governance("revocation", "suspension")
            against = (record for record in adverse if not own.keys().isdisjoint(record.header.subject))
            rules = store.governance("taxonomy", "policy")
            holdings.admit(record.signed() for record in (*rules, *own.values(), *against))
    return holdings


def _state_after_restore(
    restores: Sequence[RestoreEntry],
    taken: RevocationsByKey,
    holdings: RecordSet,
    record: VerifiedRecord[Credential],
) -> Literal["", "waits", "revoked", "suspended"]:
    """As `ListedCredential.state`; empty if the restore changes nothing for a credential."""
    links, at, last = chain_of(record.id, holdings), now(), unconfirmed(restores)
    against = [
        adverse.body
        for link in links
        for adverse, target in taken.get(link.body.key, ())
        if target.id == link.id
    ]
    end = record.body.not_after
    if at >= end or any(not isinstance(body, Suspension) or body.until >= end for body in against):
        return ""
    if state := carried_over(restores, taken, holdings, record, at):
        return state
    return "waits" if last is not None and any(map(last.doubts, links)) else ""


def _lists(holdings: RecordSet, member: str) -> Iterator[str]:
    """The whole ids of the lists that the policies of a coalition name."""
    if (governance := holdings.governance()) is None:
        return
    for bundle in governance.bundles:
        for demand in obligations_of(bundle.policy.rules, PolicyNames.of(bundle.policy, None)):
            if demand.obligation.code in LISTS:
                yield AssetName.typed(
                    str(demand.obligation.parameters.get("list")), member, holdings.domains
                ).id


def _waiting_lists(
    coalitions: Sequence[JoinedCoalition], config: Config, last: RestoreEntry, lists: set[str]
) -> list[str]:
    """The lists that have a version, and none that was made after the restore."""
    is_new: dict[str, bool] = {}
    if not lists:
        return []
    for membership in coalitions:
        if (path := membership.home.store_at(config.store)).exists():
            with history(path, membership.file.coalition or b"") as store:
                for asset, version in store.newest_versions().items():
                    if asset in lists and (record := store.find(version)) is not None:
                        is_new[asset] = is_new.get(asset, False) or last.predates(record.signed())
    return sorted(asset for asset, is_renewed in is_new.items() if not is_renewed)


def revocation_command(home: NodeDirectory, listed: AffectedCredential) -> str:
    """The command that signs the lost record about a credential again, so that partners and reports have it."""
    if listed.state == "suspended":
        return f"comity agent suspend {word(listed.subject)} --home {home.word}"
    where = f"--coalition {word(listed.coalition)} --home {home.word}"
    if not (home.key(ORGANIZATION_KEY).exists() or home.devices.exists()):
        where += " --organization-key FILE"
    return f"comity credential revoke {listed.credential[:16]} {where}"


def restore_findings(examined: DoctorContext) -> Iterator[DoctorFinding]:
    """The doctor's check: warn of a restore that the operator has not confirmed, and of everything that waits."""
    home, pending = NodeDirectory(examined.home.path), None
    with suppress(ComityError):
        pending = after_restore(home)
    if pending is None:
        yield not_tried("restore", "Requires readable coalition files and stores.")
        return
    command = confirm_command(home)
    if pending.undone:
        yield warning("restore", " ".join(pending.undone), command)
    for name in map(assets_as_written, pending.lists):
        text = (
            "This list may be out of date after the restore. Steps that use it will wait until you"
            " materialize it again or confirm the restore."
        )
        yield warning("restore", text, command, about=name)
    for credential in (*pending.credentials, *pending.taken_back):
        named = f"credential {credential.credential[:16]} in {credential.coalition}"
        if credential.state == "waits":
            text = (
                f"The {named} may have been revoked or suspended after the backup was taken. It is on hold"
                " until you reissue it or confirm the restore."
            )
            yield warning("restore", text, command, about=credential.subject)
        else:
            text = (
                f"This node treats the {named} as {credential.state}, but the record of that change was lost"
                " in that coalition."
            )
            yield warning("restore", text, revocation_command(home, credential), about=credential.subject)
    if pending == RestoreReport():
        yield ok("restore", "Nothing is on hold because of a restore.")
