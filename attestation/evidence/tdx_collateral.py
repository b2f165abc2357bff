"""Evaluates the firmware in a TDX quote against Intel's signed TCB info and quoting enclave identity.

These files, called collateral, come either from Intel's service or from the JSON bundle that dcap-qvl builds from them.

Spec: docs/spec/hardware.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from itertools import accumulate, product
from operator import ge
from typing import Annotated, Final, Literal, NamedTuple

import msgspec
from msgspec.json import decode

from comity.attestation.evidence.byte_readers import (
    format_oid,
    quote_evidence_text,
    split_der_values,
    unwrap_der_value,
)
from comity.attestation.evidence.certificates import Certificate, get_common_name
from comity.attestation.evidence.chains import CertificateChain, ChainSearch
from comity.attestation.evidence.signatures import EvidenceKey, is_valid_raw_ecdsa
from comity.attestation.evidence.verdict import EvidenceVerdict, InvalidEvidenceError

_SGX = "1.2.840.113741.1.13.1"
_SIGNER = b"Intel SGX TCB Signing"
_BUNDLED = ("tcb_info", "qe_identity")
_DEPTH_MAX: Final = 12
_NO_BRACKETS: Final = bytes(set(range(256)) - set(b"[]{}"))


class _Json(msgspec.Struct, frozen=True, rename="camel"): ...


class _Component(_Json, frozen=True):
    svn: int


class _Tcb(_Json, frozen=True):
    isvsvn: int = 0
    pcesvn: int = 0
    sgxtcbcomponents: tuple[_Component, ...] = ()
    tdxtcbcomponents: tuple[_Component, ...] = ()

    def list_security_versions(self, start: int) -> list[int]:
        sgx = self.sgxtcbcomponents
        tdx = self.tdxtcbcomponents[start:]
        return [*[part.svn for part in sgx], self.pcesvn, *[part.svn for part in tdx], self.isvsvn]


class _TcbLevel(_Json, frozen=True):
    tcb: _Tcb
    tcb_status: str


class _Identity(_Json, frozen=True):
    """The identity fields that Intel publishes for a TDX module, and also for the quoting enclave."""

    id: str = ""
    mrsigner: str = ""
    attributes: str = ""
    attributes_mask: str = ""
    tcb_levels: tuple[_TcbLevel, ...] = ()

    def matches_signer_and_attributes(self, signer: bytes, flags: bytes) -> bool:
        return self.mrsigner.lower() == signer.hex() and _matches_under_mask(
            flags, self.attributes_mask, self.attributes
        )


class _CollateralContent(_Identity, frozen=True, kw_only=True, rename="camel"):
    """Intel's TCB info for one type of machine (ID `TDX`), or the identity of the quoting enclave (ID `TD_QE`)."""

    version: Literal[2, 3]
    issue_date: Annotated[datetime, msgspec.Meta(tz=True)]
    next_update: Annotated[datetime, msgspec.Meta(tz=True)]
    tcb_evaluation_data_number: int
    fmspc: str = ""
    pce_id: str = ""
    tdx_module: _Identity = _Identity()
    tdx_module_identities: tuple[_Identity, ...] = ()
    isvprodid: int = 0
    miscselect: str = ""
    miscselect_mask: str = ""

    def format_platform_id(self) -> str:
        return f"{self.id} {self.fmspc} {self.pce_id}".upper()

    def get_sort_key(self, t: int) -> tuple[bool, int, datetime]:
        valid = self.issue_date.timestamp() <= t <= self.next_update.timestamp()
        return valid, self.tcb_evaluation_data_number, self.issue_date


class CollateralStatement(NamedTuple):
    content: _CollateralContent
    signed: bytes
    signature: bytes


@lru_cache(maxsize=64)
def _parse_endorsement(data: bytes) -> tuple[list[bytes], list[CollateralStatement]]:
    """Return the certificate files and the signed Intel statements that one endorsement file contains."""
    text = data.removeprefix(b"\xef\xbb\xbf").lstrip()
    unquoted = text.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"')[::2] if text[:1] == b"{" else []
    brackets = b"".join(unquoted).translate(None, _NO_BRACKETS)
    # Check the depth here, because the decoder's own limit depends on the free stack space, which differs between
    # peers.
    if not brackets or max(accumulate(1 if byte in b"[{" else -1 for byte in brackets)) > _DEPTH_MAX:
        return [data], []
    with suppress(msgspec.MsgspecError, ValueError, KeyError):
        raw = {name: bytes(value) for name, value in decode(text, type=dict[str, msgspec.Raw]).items()}
        texts = {name: decode(value, type=str) for name, value in raw.items() if value[:1] == b'"'}
        pairs = [(raw[n], texts["signature"]) for n in raw.keys() & {"tcbInfo", "enclaveIdentity"}]
        pairs += [(texts[n].encode(), texts[f"{n}_signature"]) for n in raw.keys() & _BUNDLED]
        files = [bytes.fromhex(value) for name, value in texts.items() if name.endswith("_crl")]
        files += [value.encode() for name, value in texts.items() if name.endswith("_chain")]
        return files, [
            CollateralStatement(decode(body, type=_CollateralContent), body, bytes.fromhex(signature_hex))
            for body, signature_hex in pairs
        ]
    return [data], []


def unpack_collateral(endorsements: Iterable[bytes]) -> tuple[list[bytes], list[CollateralStatement]]:
    files: list[bytes] = []
    statements: list[CollateralStatement] = []
    for data in set(endorsements):
        parsed_files, parsed_statements = _parse_endorsement(data)
        files.extend(parsed_files)
        statements.extend(parsed_statements)
    return files, statements


def evaluate_tdx_firmware(
    statements: list[CollateralStatement],
    search: ChainSearch,
    chain: CertificateChain,
    body: bytes,
    qe: bytes,
    verdict: EvidenceVerdict,
) -> None:
    """Check the firmware versions in Intel TDX attestation evidence, and add the results to `verdict`.

    The checks cover the platform, the TDX module (which isolates the VM), and the quoting enclave (which signs the
    evidence). `qe` is the quoting enclave's own report.
    """
    fmspc, pce, numbers = _parse_pck_platform(chain.certificates[0])
    signers: list[EvidenceKey] = []
    root = chain.root.key
    for certificate in search.pool.certificates:
        with suppress(InvalidEvidenceError):
            is_signer = get_common_name(certificate.subject) == _SIGNER
            if is_signer and search.find_chain(certificate).certificates[1].key == root:
                signers.append(certificate.key)
    expected = f"TDX {fmspc} {pce}".upper()
    matching = [statement for statement in statements if statement.content.format_platform_id() == expected]
    if info := _select_signed_statement(matching, signers, search, f"TCB info for FMSPC {fmspc}", verdict):
        # If the module has a major version, the first two version numbers are checked against the module's own
        # identity.
        start = 2 if body[1] else 0
        _check_tcb_level("The platform", info, [*numbers, *body[start:16], 0], search, verdict, start)
        modules = {module.id.upper(): module for module in info.tdx_module_identities if start}
        module = modules.get(f"TDX_{body[1]:02X}", info.tdx_module)
        if not module.matches_signer_and_attributes(body[64:112], body[112:120]):
            raise InvalidEvidenceError(
                "firmware",
                "The TDX module does not match Intel's TCB info. The module is the firmware that isolates"
                " the VM, and the TCB info is Intel's signed list of recognized firmware.",
            )
        if start:
            _check_tcb_level("The TDX module", module, [0, body[0]], search, verdict)
    matching = [statement for statement in statements if statement.content.id == "TD_QE"]
    if identity := _select_signed_statement(matching, signers, search, "quoting enclave identity", verdict):
        number = int.from_bytes(qe[256:258], "little")
        svn = int.from_bytes(qe[258:260], "little")
        selected = _matches_under_mask(qe[16:20], identity.miscselect_mask, identity.miscselect)
        if not (
            identity.matches_signer_and_attributes(qe[128:160], qe[48:64])
            and selected
            and identity.isvprodid == number
        ):
            raise InvalidEvidenceError(
                "firmware",
                "The quoting enclave does not match the identity published by Intel. This component signs"
                " the attestation evidence, so the evidence cannot be trusted.",
            )
        _check_tcb_level("The quoting enclave", identity, [0, svn], search, verdict)


def _parse_sgx_fields(data: bytes) -> dict[str, bytes]:
    pairs = [split_der_values(field.body) for field in split_der_values(data)]
    return {format_oid(name.body).removeprefix(_SGX): value.body for name, value in pairs}


def _parse_pck_platform(pck: Certificate) -> tuple[str, str, list[int]]:
    """Return the platform identifiers and firmware versions in Intel's certificate for a processor (PCK).

    The result contains the platform type (FMSPC), the Provisioning Certification Enclave (PCE) ID, and a list of
    security version numbers: those of the 16 SGX components, followed by that of the PCE.
    """
    with suppress(KeyError, ValueError):
        sgx = _parse_sgx_fields(unwrap_der_value(pck.extensions[_SGX]))
        tcb = _parse_sgx_fields(sgx[".2"])
        return sgx[".4"].hex(), sgx[".3"].hex(), [int.from_bytes(tcb[f".2.{n}"]) for n in range(1, 18)]
    raise InvalidEvidenceError(
        "chain",
        "The first certificate in the quote is not a PCK certificate. A quote (the signed attestation"
        " report) must list Intel's certificate for the processor first.",
    )


def _select_signed_statement(
    statements: list[CollateralStatement],
    keys: list[EvidenceKey],
    search: ChainSearch,
    name: str,
    verdict: EvidenceVerdict,
) -> _CollateralContent | None:
    """Return the newest validly signed Intel firmware status file, preferring files that are currently valid.

    An expired file is returned if there is no current one, because it can still report that firmware is `Revoked`.
    """
    ranked = sorted(
        statements,
        key=lambda statement: (statement.content.get_sort_key(search.t), statement[1:]),
        reverse=True,
    )
    for (content, signed, signature), key in product(ranked, keys):
        search.count_search_step()
        if is_valid_raw_ecdsa(key, signature, signed, 256):
            if not content.get_sort_key(search.t)[0]:
                period = f"from {content.issue_date:%F %T} to {content.next_update:%F %T} UTC"
                verdict.add_line(
                    "firmware",
                    f"The {name} is valid only {period}. Add the current version.",
                    2,
                    depends_on_time=True,
                )
            return content
    verdict.add_line(
        "firmware",
        f"No {name} signed by Intel was found. Add it unmodified, together with its issuer chain.",
        2,
    )
    return None


def _matches_under_mask(value: bytes, mask: str, expected: str) -> bool:
    return bool(mask) and int.from_bytes(value) & int(mask, 16) == int(expected, 16)


def _check_tcb_level(
    name: str,
    identity: _Identity,
    actual_versions: list[int],
    search: ChainSearch,
    verdict: EvidenceVerdict,
    start: int = 0,
) -> None:
    """Look up Intel's status for a component's firmware versions, such as `UpToDate`, and add it to `verdict`.

    Intel publishes TCB levels, each with minimum versions and a status. The highest level that `actual_versions` meets
    applies.
    """
    levels = [(level.tcb.list_security_versions(start), level.tcb_status) for level in identity.tcb_levels]
    satisfied = [
        level
        for level in levels
        if len(level[0]) == len(actual_versions) and all(map(ge, actual_versions, level[0]))
    ]
    status = max(satisfied, key=lambda level: level[0])[1] if satisfied else None
    if status == "Revoked":
        raise InvalidEvidenceError(
            "firmware", f"{name} is running firmware that Intel has revoked. Update the firmware."
        )
    if status is None and search.has_fourth_edition:
        raise InvalidEvidenceError(
            "firmware",
            f"{name} does not meet any of Intel's TCB levels (the firmware security versions that Intel"
            " recognizes). Update the firmware.",
        )
    if status == "UpToDate":
        verdict.add_line("firmware", f"{name} is up to date.")
    else:
        problem = (
            f"has the status {quote_evidence_text(status)}"
            if status
            else "does not meet any of Intel's TCB levels"
        )
        verdict.add_line("firmware", f"{name} {problem}. Update or reconfigure the machine.", 2)
