"""Signs the records for `comity agent suspend`, `resume`, and `narrow` in each of the agent's coalitions.

A suspension can't be undone. Resuming an agent therefore replaces its credential with a new one, and so does narrowing
its permissions. The new credential must be signed by whoever issued the old one. All records are signed before the
first is published.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Final

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.credentials import find_widened_field
from comity.node.client import NotFoundError
from comity.node.client.agent_schemas import AgentCredential
from comity.node.client.governance_responses import RevocationEntry
from comity.node.clock import DAY_S
from comity.node.node_dir.keystore import load_signing_identity
from comity.node.node_dir.signing_devices import KeyReference
from comity.node.signing.context import CLOCK_SKEW_S, SigningContext, decode_credential_body, now
from comity.node.signing.credentials import (
    build_credential_patterns,
    generate_sequence_number,
    sign_record_revocation,
    wait_for_revocation,
)
from comity.node.signing.known_names import load_known_names
from comity.protocol.bodies.governance import Credential, Suspension
from comity.protocol.errors import ConfigError
from comity.protocol.limits import ADVERSE_PER_SUBJECT_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import get_member_id, is_pattern_within
from comity.protocol.serialization.name_escaping import qualify_asset_pattern

USABLE_STATES: Final = ("in force", "replaced", "not yet")


@dataclass(frozen=True, slots=True)
class DelegationLimits:
    """The limits to apply when narrowing an agent's delegation. An empty or zero limit is left unchanged."""

    reads: Sequence[str] = ()
    assets: Sequence[str] = ()
    read_only: bool = False
    purposes: Sequence[str] = ()
    days: int = 0
    requests_max: int = 0
    rows_max: int = 0


@dataclass(frozen=True)
class AgentController:
    """Signs changes to an AI agent's credentials on behalf of whoever controls the agent.

    If a personal key is given, that is the person who delegated authority to the agent. Otherwise, it is the
    organization.
    """

    signing: SigningContext
    key: Path | None
    organization_key: KeyReference | None

    @cached_property
    def _organization(self) -> SigningIdentity:
        return self.signing.load_organization_identity(self.organization_key, None)

    @cached_property
    def _delegator(self) -> SigningIdentity | None:
        if self.key is None:
            return None
        return load_signing_identity(
            self.key, self.signing.read_config().member, passphrase=self.signing.passphrase
        )

    def _get_coalition_signing(self, row: AgentCredential) -> SigningContext:
        return self.signing.with_coalition(bytes.fromhex(row["coalition"]))

    def find_suspending_identity(self, row: AgentCredential) -> SigningIdentity | None:
        """Return the identity with which this controller may sign a suspension of an agent's credential.

        If the controller acts for a person, the agent's credential must have been delegated from that person's key,
        directly or indirectly. Otherwise, the result is `None`.
        """
        coalition = bytes.fromhex(row["coalition"])
        parent_id = row["under"]
        if self._delegator is None:
            return replace(self._organization, coalition=coalition)
        while parent_id:
            link = self._get_coalition_signing(row).load_credential(parent_id)
            if decode_credential_body(link).key == self._delegator.signer.public_key:
                return replace(self._delegator, authority=link.id, coalition=coalition)
            parent_id = (link.header.authority or b"").hex()
        return None

    def _require_suspending_identity(self, row: AgentCredential) -> SigningIdentity:
        identity = self.find_suspending_identity(row)
        if identity is None:
            raise ConfigError(
                f"The credential for {row['subject']} in {row['coalition_name']} was not delegated by"
                f" {self.key}. Omit --key to sign with the organization key instead."
            )
        return identity

    def sign_suspension(
        self, row: AgentCredential, until: int = 0, reason: str = "suspended"
    ) -> SignedRecord:
        """Sign a suspension of an agent's credential.

        The suspension ends at the time `until`. By default, it lasts until the credential expires.

        Voters honor only a limited number of suspensions per credential. A temporary suspension is therefore refused if
        a later suspension would exceed that limit.

        Raises:
            `ConfigError`: if the signing key may not suspend the credential, or a temporary suspension is refused.
        """
        if until and row["suspensions"] >= ADVERSE_PER_SUBJECT_MAX - 2:
            raise ConfigError(
                f"The credential for {row['subject']} has already been suspended {row['suspensions']} times"
                " and can't be suspended temporarily again. Suspend it without --until. Running `comity"
                " agent resume` later will issue a new credential."
            )
        body = Suspension(NO_SALT, reason, min(until or row["not_after"], row["not_after"]))
        return self._require_suspending_identity(row).create_record(
            "suspension", body, now(), subject=(bytes.fromhex(row["credential"]),)
        )

    def sign_replacement_credentials(
        self, rows: Sequence[AgentCredential], limits: DelegationLimits
    ) -> list[SignedRecord]:
        """Sign credentials that replace an agent's existing credentials, narrowed to `limits`.

        A credential that would be left with no permissions is revoked instead.

        Raises:
            `ConfigError`: if the limits exceed the existing delegation, or the key is not the delegator's.
        """
        old_credentials = [
            self._get_coalition_signing(row).load_credential(row["credential"]) for row in rows
        ]
        limits = self._validate_limits(limits, rows)
        signed: list[SignedRecord] = []
        for row, old in zip(rows, old_credentials, strict=True):
            unchanged = msgspec.structs.replace(decode_credential_body(old), salt=NO_SALT, previous=old.id)
            body = _narrow_credential(
                row,
                unchanged,
                limits,
                self._get_coalition_signing(row).read_disclosable_domains(),
                partial(self._may_reveal_pattern, row),
            )
            if body is None:
                signed.append(sign_record_revocation(self._require_suspending_identity(row), old, "narrowed"))
                continue
            identity, body = self._resolve_issuer(row, body)
            signed.append(
                identity.create_record(
                    "credential", body, now(), name=body.subject, number=generate_sequence_number()
                )
            )
        if all(record.header.kind != "credential" for record in signed):
            raise ConfigError(
                "These limits would leave the agent with no permissions. Use `comity agent suspend` instead."
            )
        return signed

    def _validate_limits(self, limits: DelegationLimits, rows: Sequence[AgentCredential]) -> DelegationLimits:
        """Check the new limits requested for an agent against what its existing credentials allow.

        Each requested purpose and numeric limit must be allowed by at least one credential. An asset pattern only has
        to be partly allowed. Return the limits with their asset patterns fully qualified.
        """
        member = rows[0]["member"]
        domains = self.signing.read_member_domains()
        reads = [
            qualify_asset_pattern(text, member=member, domains=domains, of_everybody=True)
            for text in limits.reads
        ]
        assets = [qualify_asset_pattern(text, member=member, domains=domains) for text in limits.assets]
        excessive = [
            *(
                f"--read {path}"
                for path in reads
                if not any(_intersect_patterns([path], row["reads"]) for row in rows)
            ),
            *(
                f"--asset {path}"
                for path in assets
                if not any(_intersect_patterns([path], row["makes"]) for row in rows)
            ),
            *(
                f"--purpose {p}"
                for p in limits.purposes
                if all(p not in (row["purposes"] or [p]) for row in rows)
            ),
        ]
        if all(0 < row["requests_max"] < limits.requests_max for row in rows):
            excessive.append("--requests-per-day")
        if all(0 < row["rows_max"] < limits.rows_max for row in rows):
            excessive.append("--max-rows")
        if excessive:
            raise ConfigError(
                f"These options exceed the current permissions of {rows[0]['subject']}: {', '.join(excessive)}."
                " To grant more permissions, use `comity credential issue`."
            )
        return replace(limits, reads=reads, assets=assets)

    def _may_reveal_pattern(self, row: AgentCredential, pattern: str) -> bool:
        """Check whether an asset pattern can be added to a credential without revealing internal names to partners.

        The pattern would appear in the credential's list of readable assets, which the coalition's members can see.
        """
        signing = self._get_coalition_signing(row)
        known = (
            load_known_names(signing)
            if signing.home.has_multiple_coalitions and pattern not in row["reads"]
            else None
        )
        if known is None or len(known.domains) == 1 or not known.list_asset_warnings([pattern]):
            return True
        try:
            return bool(signing.create_reader_client().get_lineage(pattern))
        except NotFoundError:
            return False

    def _resolve_issuer(self, row: AgentCredential, body: Credential) -> tuple[SigningIdentity, Credential]:
        """Determine who must sign the replacement for an agent's credential, and adjust its validity period.

        The replacement can't be valid for longer than the signer's own credential. Return the signer's identity and the
        adjusted credential contents.
        """
        coalition = bytes.fromhex(row["coalition"])
        signing = self._get_coalition_signing(row)
        if not row["under"]:
            return replace(self._organization, coalition=coalition), body
        delegator = decode_credential_body(signing.load_credential(row["under"]))
        if self._delegator is None or self._delegator.signer.public_key != delegator.key:
            raise ConfigError(
                f"{delegator.subject} delegated the credential for {row['subject']} and must also sign this"
                " change. Pass the delegator's key with --key. If you only need to suspend the agent,"
                " `comity agent suspend` also accepts the organization key."
            )
        for credential in signing.create_reader_client().list_credentials():
            if (
                credential["state"] in USABLE_STATES[:2]
                and credential["key"]["value"] == delegator.key.value.hex()
            ):
                parent = signing.load_credential(credential["credential"])
                not_before = max(body.not_before, credential["not_before"])
                not_after = min(body.not_after, credential["not_after"])
                clamped = msgspec.structs.replace(body, not_before=not_before, not_after=not_after)
                if credential["subject"] != delegator.subject:
                    continue
                if find_widened_field(clamped, decode_credential_body(parent)) is None:
                    return replace(self._delegator, authority=parent.id, coalition=coalition), clamped
        raise ConfigError(
            f"{delegator.subject} has no active credential that covers all of the permissions that"
            f" {row['subject']} had."
        )


def _intersect_patterns(requested: Sequence[str], current: Sequence[str]) -> list[str]:
    """Return the asset patterns that are allowed by both the `requested` list and the `current` list.

    A pattern from either list is kept if a pattern in the other list covers it. If `requested` is empty, all of the
    `current` patterns are returned.
    """
    # For example, the intersection of `*/released` and `clinic.example/**` is `clinic.example/released`.
    requested = [
        *requested,
        *(
            f"{get_member_id(other)}{path[1:]}"
            for path in requested
            for other in current
            if path[0] == "*" != other[0]
        ),
    ]
    within = [path for path in requested if any(is_pattern_within(path, other) for other in current)]
    retained = [
        path
        for path in current
        if not requested or any(is_pattern_within(path, other) for other in requested)
    ]
    return within + retained


def _narrow_credential(
    row: AgentCredential,
    old: Credential,
    limits: DelegationLimits,
    domains: Iterable[str],
    may_reveal: Callable[[str], bool],
) -> Credential | None:
    """Return a credential narrowed to `limits`, or `None` if no asset or no requested purpose remains."""
    writes = [] if limits.read_only else _intersect_patterns(limits.assets, row["makes"])
    reads = list(filter(may_reveal, _intersect_patterns(limits.reads, row["reads"])))
    narrows_assets = limits.reads or limits.assets or limits.read_only
    assets = (
        build_credential_patterns(row["member"], reads, writes, domains) if narrows_assets else old.assets
    )
    purposes = (
        sorted(set(limits.purposes) & set(old.purposes or limits.purposes))
        if limits.purposes
        else old.purposes
    )
    if not assets or (limits.purposes and not purposes):
        return None
    return msgspec.structs.replace(
        old,
        assets=tuple(assets),
        purposes=tuple(purposes),
        not_before=max(old.not_before, now() - CLOCK_SKEW_S),
        not_after=min(old.not_after, now() + limits.days * DAY_S) if limits.days else old.not_after,
        requests_max=min(filter(None, (old.requests_max, limits.requests_max)), default=0),
        rows_max=min(filter(None, (old.rows_max, limits.rows_max)), default=0),
    )


def wait_for_acknowledgments(
    signing: SigningContext, records: Sequence[SignedRecord], wait_s: int
) -> Iterator[RevocationEntry]:
    """Yield, for each suspension record, which members have acknowledged it.

    Each result is yielded once all members have acknowledged the record, or after `wait_s` seconds in total.
    """
    deadline = time.monotonic() + wait_s
    for record in records:
        yield wait_for_revocation(
            signing.with_coalition(record.header.coalition), record, deadline - time.monotonic(), by_all=True
        )
