"""Builds the chain from a device's certificate to a trusted root, and checks its length, dates, and revocation.

Trust is placed in the root's key rather than its certificate. The root certificate supplies only that key and a name,
so its dates and signature are not checked.

Spec: docs/spec/hardware.md.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Final

from comity.attestation.evidence.certificates import (
    Certificate,
    CertificatePool,
    SignedX509,
    normalize_x509_name,
    quote_common_name,
)
from comity.attestation.evidence.signatures import EvidenceKey
from comity.attestation.evidence.verdict import EvidenceVerdict, InvalidEvidenceError
from comity.protocol.decision_inputs.editions import Edition

AUTHORITIES_MAX: Final = 8
"""The maximum number of intermediate CAs between a leaf and its root. Intel's TPMs have five."""
THIRD_EDITION_AUTHORITIES_MAX: Final = 4
_UPGRADE_HINT: Final = "This is supported after you run `comity coalition upgrade`."

STEPS_MAX: Final = 128
"""The maximum number of certificates and signatures that one verification tries."""


def format_utc_time(t: int) -> str:
    return f"{datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=t):%Y-%m-%d %H:%M:%S} UTC"


@dataclass(frozen=True, slots=True)
class CertificateChain:
    """A chain of certificates from a leaf to a root.

    `without_crl` contains the certificates whose issuer has no current revocation list.
    """

    certificates: tuple[Certificate, ...]
    without_crl: tuple[Certificate, ...]

    @property
    def root(self) -> Certificate:
        return self.certificates[-1]

    def report_root(self, verdict: EvidenceVerdict, vendor: str, pinned: Container[bytes]) -> None:
        """Add a line to the verification result (`verdict`) that identifies the chain's root certificate.

        The line says whether the root is the hardware vendor's own or was added manually.
        """
        root_description = (
            f"{vendor}'s root certificate"
            if self.root.key_digest in pinned
            else f"a manually added root certificate, not {vendor}'s"
        )
        verdict.add_line(
            "chain",
            f"The certificate chain ends at {quote_common_name(self.root.subject)}, which is {root_description}.",
        )


class ChainSearch:
    """A search for certificate chains that are valid at time `t`, within a pool of certificates.

    It checks each signature at most once, and gives up after `STEPS_MAX` steps.
    """

    def __init__(
        self, pool: CertificatePool, roots: Container[bytes], t: int, edition: Edition = Edition.FOURTH
    ) -> None:
        self.pool = pool
        self.roots = roots
        self.t = t
        self.has_fourth_edition = edition >= Edition.FOURTH
        self._steps = 0
        self._checked: dict[tuple[bytes, EvidenceKey], bool] = {}

    def count_search_step(self) -> None:
        self._steps += 1
        if self._steps > STEPS_MAX:
            raise InvalidEvidenceError(
                "chain",
                "Too many certificates or revocation lists have the same name. Provide fewer of them.",
            )

    def find_chain(self, leaf: Certificate) -> CertificateChain:
        """Return the first valid, unrevoked chain from `leaf` to a trusted root.

        Raises:
            `InvalidEvidenceError`: if there is no such chain. The message gives the reason.
        """
        self.count_search_step()
        problems: list[str] = []
        failures: list[InvalidEvidenceError] = []
        for path in self._iter_paths_to_root(leaf, 0, problems):
            try:
                without_crl = [
                    link for link, issuer in pairwise(path) if not self._check_validity(link, issuer)
                ]
                return CertificateChain(path, tuple(without_crl))
            except InvalidEvidenceError as failure:
                failures.append(failure)
        raise failures[0] if failures else InvalidEvidenceError("chain", problems[0])

    def _is_same_name(self, name: bytes, other: bytes) -> bool:
        return name == other or (
            self.has_fourth_edition and normalize_x509_name(name) == normalize_x509_name(other)
        )

    def _is_signed_by(self, signed: SignedX509, issuer: Certificate) -> bool:
        if (pair := (signed.der, issuer.key)) not in self._checked:
            self.count_search_step()
            self._checked[pair] = signed.is_signed_by(issuer.key)
        return self._checked[pair]

    def _iter_paths_to_root(
        self, child: Certificate, intermediates: int, problems: list[str]
    ) -> Iterator[tuple[Certificate, ...]]:
        """Yield each correctly signed path from `child` to a trusted root.

        An issuer's key is used to check a signature only after the issuer itself has a path to a root.
        """
        limit = AUTHORITIES_MAX if self.has_fourth_edition else THIRD_EDITION_AUTHORITIES_MAX
        pool = self.pool.certificates
        for issuer in [other for other in pool if self._is_same_name(other.subject, child.issuer)]:
            self.count_search_step()
            if issuer.key_digest in self.roots:
                issuer_paths: Iterable[tuple[Certificate, ...]] = [(issuer,)]
            elif self._is_same_name(issuer.issuer, issuer.subject):
                problems.append(
                    f"The root certificate {quote_common_name(issuer.subject)} is not trusted (key"
                    f" {issuer.key_digest.hex()})."
                )
                continue
            elif intermediates >= limit:
                problem = f"The chain has more than {limit} certificate authorities."
                problems.append(problem if self.has_fourth_edition else f"{problem} {_UPGRADE_HINT}")
                continue
            elif issuer.may_issue(intermediates):
                issuer_paths = self._iter_paths_to_root(issuer, intermediates + 1, problems)
            else:
                problems.append(
                    f"{quote_common_name(issuer.subject)} is not authorized to issue the certificate"
                    f" {quote_common_name(child.subject)}."
                )
                continue
            for path in issuer_paths:
                if not self._is_signed_by(child, issuer):
                    problems.append(
                        f"The certificate {quote_common_name(child.subject)} is not signed by"
                        f" {quote_common_name(child.issuer)}."
                    )
                    break
                yield (child, *path)
        if not problems and any(
            normalize_x509_name(other.subject) == normalize_x509_name(child.issuer) for other in pool
        ):
            problems.append(
                f"The name {quote_common_name(child.issuer)} is encoded in two different ways in the certificates."
                f" {_UPGRADE_HINT}"
            )
        problems.append(
            f"The certificate for the issuer {quote_common_name(child.issuer)} is missing. Add it as an endorsement."
        )

    def _check_validity(self, child: Certificate, issuer: Certificate) -> bool:
        """Raise `InvalidEvidenceError` if the certificate `child` is revoked or outside its validity period.

        Otherwise, return whether a current revocation list from the certificate's issuer is available.
        """
        crls = [crl for crl in self.pool.revocation_lists if self._is_same_name(crl.issuer, child.issuer)]
        if any(child.serial in crl.serials and self._is_signed_by(crl, issuer) for crl in crls):
            raise InvalidEvidenceError(
                "revocation", f"The certificate {quote_common_name(child.subject)} has been revoked."
            )
        if not child.is_valid_at(self.t):
            period = f"from {format_utc_time(child.not_before)} to {format_utc_time(child.not_after)}"
            raise InvalidEvidenceError(
                "chain",
                f"The certificate {quote_common_name(child.subject)} is valid only {period}.",
                depends_on_time=True,
            )
        return any(crl.is_valid_at(self.t) and self._is_signed_by(crl, issuer) for crl in crls)
