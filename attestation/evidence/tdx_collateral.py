"""Intel's signed statements on which firmware is current, and the comparison of a TDX quote with them.

The files are those of Intel's service, or the bundle in JSON that dcap-qvl makes of them. Spec: docs/spec/hardware.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from itertools import accumulate
from operator import ge
from typing import Annotated, Final, NamedTuple, TypeAlias

import msgspec

from comity.attestation.evidence.certificates import Certificate, common_name
from comity.attestation.evidence.chains import Chain, Walk
from comity.attestation.evidence.reading import dotted, inside, items, shown
from comity.attestation.evidence.signatures import signs
from comity.attestation.evidence.verdict import UnsoundError, Verdict

_SGX: Final = "1.2.840.113741.1.13.1"
_DEPTH_MAX: Final = 12
_NO_BRACKETS: Final = re.compile(rb'(?:"(?:[^"\\]++|\\.)*+"?|[^][{}"]++)++', re.DOTALL)
_Time: TypeAlias = Annotated[datetime, msgspec.Meta(tz=True)]


class _Json(msgspec.Struct, frozen=True, rename="camel"): ...


class _Component(_Json, frozen=True):
    svn: int


class _Tcb(_Json, frozen=True):
    isvsvn: int = 0
    pcesvn: int = 0
    sgxtcbcomponents: tuple[_Component, ...] = ()
    tdxtcbcomponents: tuple[_Component, ...] = ()


class _Level(_Json, frozen=True):
    tcb: _Tcb
    tcb_status: str


class _Identity(_Json, frozen=True):
    """The fields of a TDX module. The quoting enclave has them too."""

    id: str = ""
    mrsigner: str = ""
    attributes: str = ""
    attributes_mask: str = ""
    tcb_levels: tuple[_Level, ...] = ()


class _Content(_Identity, frozen=True, kw_only=True, rename="camel"):
    """The TCB info of a kind of machine, with the id `TDX`, or the identity of the quoting enclave, `TD_QE`."""

    version: int
    issue_date: _Time
    next_update: _Time
    tcb_evaluation_data_number: int
    fmspc: str = ""
    pce_id: str = ""
    tdx_module: _Identity = _Identity()
    tdx_module_identities: tuple[_Identity, ...] = ()
    isvprodid: int = 0
    miscselect: str = ""
    miscselect_mask: str = ""


class Statement(NamedTuple):
    content: _Content
    signed: bytes
    signature: bytes


@lru_cache(maxsize=64)
def _read(data: bytes) -> tuple[list[bytes], list[Statement]]:
    """Return the files of certificates and the statements that one endorsement contains."""
    text = data.removeprefix(b"\xef\xbb\xbf").lstrip()
    brackets = _NO_BRACKETS.sub(b"", text) if text.startswith(b"{") else b""
    # The decoder's own limit depends on the free stack, which differs between peers.
    if not brackets or max(accumulate(1 if byte in b"[{" else -1 for byte in brackets)) > _DEPTH_MAX:
        return [data], []
    with suppress(msgspec.MsgspecError, ValueError, KeyError):
        raw = msgspec.json.decode(text, type=dict[str, msgspec.Raw])
        texts = {
            name: msgspec.json.decode(value, type=str)
            for name, value in raw.items()
            if bytes(value)[:1] == b'"'
        }
        pairs = [
            (bytes(raw[name]), texts["signature"]) for name in ("tcbInfo", "enclaveIdentity") if name in raw
        ]
        pairs += [
            (texts[name].encode(), texts[f"{name}_signature"])
            for name in ("tcb_info", "qe_identity")
            if name in raw
        ]
        files = [
            bytes.fromhex(value) if name.endswith("_crl") else value.encode()
            for name, value in texts.items()
            if name.endswith(("_crl", "_chain"))
        ]
        return files, [
            Statement(msgspec.json.decode(one, type=_Content), one, bytes.fromhex(by)) for one, by in pairs
        ]
    return [data], []


def unpack(endorsements: Iterable[bytes]) -> tuple[list[bytes], list[Statement]]:
    read = [_read(data) for data in set(endorsements)]
    return [file for files, _ in read for file in files], [one for _, found in read for one in found]


def judge(
    statements: list[Statement], walk: Walk, chain: Chain, body: bytes, enclave: bytes, verdict: Verdict
) -> None:
    """Add the lines on revocation and on the firmware of the platform, the TDX module and the quoting enclave."""
    machine, numbers = _platform(chain.certificates[0])
    signers: list[Certificate] = []
    for each in walk.pool.certificates:
        if statements and common_name(each.subject) == b"Intel SGX TCB Signing":
            with suppress(UnsoundError):
                if [above.key_digest for above in walk.chain(each).certificates[1:]] == [
                    chain.root.key_digest
                ]:
                    signers.append(each)
    wanted = ("TDX", 3, *machine)
    fitting = [
        one
        for one in statements
        if ((c := one.content).id, c.version, c.fmspc.lower(), c.pce_id.lower()) == wanted
    ]
    if info := _newest(fitting, signers, walk, f"TCB info for the FMSPC {machine[0]}", verdict):
        # If the module has a major version, its own identity judges the first two numbers.
        start = 2 if body[1] else 0
        _status("The platform", info.tcb_levels, [*numbers, *body[start:16], 0], start, verdict)
        modules = {module.id.upper(): module for module in info.tdx_module_identities} if start else {}
        module = modules.get(f"TDX_{body[1]:02X}", info.tdx_module)
        if module.mrsigner.lower() != body[64:112].hex() or not _masked(
            body[112:120], module.attributes_mask, module.attributes
        ):
            raise UnsoundError("firmware", "The TDX module is not the one that Intel's TCB info describes.")
        if start:
            _status("The TDX module", module.tcb_levels, [0, body[0]], 0, verdict)
    fitting = [one for one in statements if one.content.id == "TD_QE"]
    if identity := _newest(fitting, signers, walk, "identity of the quoting enclave", verdict):
        if not (
            (identity.mrsigner.lower(), identity.isvprodid)
            == (enclave[128:160].hex(), int.from_bytes(enclave[256:258], "little"))
            and _masked(enclave[48:64], identity.attributes_mask, identity.attributes)
            and _masked(enclave[16:20], identity.miscselect_mask, identity.miscselect)
        ):
            raise UnsoundError(
                "firmware", "The quoting enclave is not the one that Intel's identity describes."
            )
        _status(
            "The quoting enclave",
            identity.tcb_levels,
            [0, int.from_bytes(enclave[258:260], "little")],
            0,
            verdict,
        )
    if chain.unlisted:
        verdict.say(
            "revocation", "Add current revocation lists of Intel's root and PCK authority as endorsements.", 2
        )
    else:
        verdict.say("revocation", "The current revocation lists name none of the certificates.")


def _platform(pck: Certificate) -> tuple[tuple[str, str], list[int]]:
    """Return the FMSPC and the PCE id of a PCK certificate, and its 16 SGX components followed by the PCESVN."""

    def fields(data: bytes) -> dict[str, bytes]:
        pairs = [items(each.body) for each in items(data)]
        return {dotted(name.body).removeprefix(_SGX): value.body for name, value in pairs}

    try:
        found = fields(inside(pck.extensions[_SGX]))
        tcb = fields(found[".2"])
        return (found[".4"][:6].hex(), found[".3"].hex()), [
            int.from_bytes(tcb[f".2.{n}"]) for n in range(1, 18)
        ]
    except (KeyError, ValueError):
        raise UnsoundError("chain", "The first certificate of the quote is not a PCK certificate.") from None


def _newest(
    statements: list[Statement], signers: list[Certificate], walk: Walk, name: str, verdict: Verdict
) -> _Content | None:
    """Return the newest signed statement, and prefer those valid now. An expired one can still say `Revoked`."""

    def rank(one: Statement) -> tuple[bool, int, datetime, bytes, bytes]:
        valid = one.content.issue_date.timestamp() <= walk.t <= one.content.next_update.timestamp()
        return (
            valid,
            one.content.tcb_evaluation_data_number,
            one.content.issue_date,
            one.signed,
            one.signature,
        )

    for one in sorted(statements, key=rank, reverse=True):
        for signer in signers:
            walk.step()
            if signs(signer.key, one.signature, one.signed, 256):
                if not rank(one)[0]:
                    period = f"from {one.content.issue_date:%F %T} to {one.content.next_update:%F %T} UTC"
                    verdict.say("firmware", f"The {name} is valid only {period}. Add the current one.", 2)
                return one.content
    verdict.say("firmware", f"No {name} is signed by Intel. Add it unchanged, with its issuer chain.", 2)
    return None


def _masked(value: bytes, mask: str, wanted: str) -> bool:
    return bool(mask) and int.from_bytes(value) & int(mask, 16) == int(wanted, 16)


def _status(name: str, levels: Sequence[_Level], reached: list[int], start: int, verdict: Verdict) -> None:
    """Add the status of the highest level whose numbers are all reached."""

    def numbers(level: _Level) -> list[int]:
        sgx, tdx = (
            [each.svn for each in part] for part in (level.tcb.sgxtcbcomponents, level.tcb.tdxtcbcomponents)
        )
        return [*sgx, level.tcb.pcesvn, *tdx[start:], level.tcb.isvsvn]

    met = [
        level
        for level in levels
        if len(needed := numbers(level)) == len(reached) and all(map(ge, reached, needed))
    ]
    status = max(met, key=numbers).tcb_status if met else None
    if status == "Revoked":
        raise UnsoundError("firmware", f"{name} has firmware that Intel has revoked. Update it.")
    if status == "UpToDate":
        verdict.say("firmware", f"{name} is up to date.")
    else:
        found = f"has the status {shown(status)}" if status else "reaches none of Intel's levels"
        verdict.say("firmware", f"{name} {found}. Update or reconfigure the machine.", 2)
