"""The `comity evidence check` command, which verifies attestation evidence from a TPM or a confidential machine.

The command prints each check and the resulting trust tier. It needs neither a running node nor a node directory.
"""

from __future__ import annotations

import base64
import re
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.options import JsonOption, declare_argument, declare_option
from comity.node.cli.terminal.output import Console, Json, print_output
from comity.node.cli.terminal.time_options import parse_time_option
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.serialization.text_decoding import decode_text

if TYPE_CHECKING:
    from comity.protocol.decision_inputs.evidence import Hardware, HardwareEvidence

app = create_command_group(
    "evidence", "Verify attestation evidence from a TPM or a confidential computing platform."
)

FILE_BYTES_MAX: Final = 4 * 1_048_576
MAGIC_PATTERNS: Final[dict[Hardware, bytes]] = {
    "tpm2": rb"\xffTCG",
    "snp": rb"[\1-\x1f]\0\0\0",
    "snp_vtpm": rb"\s*\{",
    "tdx": rb"(?s).\0..\x81\0\0\0",
    "nitro": rb"\xd2?\x84\x44",
}


def read_evidence_file(file: Path) -> bytes:
    """Read an evidence or certificate file that is binary, UTF-8, or UTF-16, and decode any hex or base64 text."""
    with file.open("rb") as stream:
        if len(data := stream.read(FILE_BYTES_MAX + 1)) > FILE_BYTES_MAX:
            raise ConfigError(
                f"{file} is larger than {FILE_BYTES_MAX} bytes, which is too large to be evidence or an"
                " endorsement."
            )
    with suppress(ConfigError, ValueError):
        text = decode_text(data, str(file))
        joined = "".join(text.split()).strip("\"'")
        if digits := re.fullmatch(r"(?:0x)?([0-9A-Fa-f:]+)", joined):
            return bytes.fromhex(digits[1].replace(":", ""))
        if re.fullmatch(r"(?!-----)[\w+/-]+=*", joined):
            return base64.urlsafe_b64decode(joined + "==")
        return text.encode()
    return data


def _read_evidence(file: Path, supporting_files: list[bytes]) -> tuple[Hardware, HardwareEvidence]:
    from comity.protocol.decision_inputs.evidence import HARDWARE_EVIDENCE_BYTES_MAX, HardwareEvidence
    from comity.protocol.serialization.encoding import decode

    quoted = HardwareEvidence(report=read_evidence_file(file))
    with suppress(DecodeError):
        quoted = decode(quoted.report, HardwareEvidence, HARDWARE_EVIDENCE_BYTES_MAX)
    for kind, start in MAGIC_PATTERNS.items():
        if re.match(start, quoted.report):
            return kind, _assemble_tpm2_quote(
                quoted.report, supporting_files
            ) if kind == "tpm2" and not quoted.key else quoted
    raise ConfigError(
        f"{file} is not recognized as TPM 2.0, AMD SEV-SNP, Azure, Intel TDX, or AWS Nitro evidence in"
        " binary, hex, or base64 format. Pass the evidence file first, followed by any certificates."
    )


def _assemble_tpm2_quote(message: bytes, files: list[bytes]) -> HardwareEvidence:
    """Assemble a TPM quote from the files that the `tpm2_quote` tool writes, which may be passed in any order.

    The PCR file may contain either raw register values or the tool's own serialized structures.
    """
    from comity.attestation.evidence.certificates import parse_certificates, parse_x509_file
    from comity.protocol.decision_inputs.evidence import HardwareEvidence

    leaves = [cert.der for file in files for cert in parse_certificates(file) if not cert.may_issue()]
    parts: dict[str, bytes] = {}
    for file in (data for data in files if not parse_x509_file(data) and b"-----BEGIN" not in data):
        if re.match(rb"\0[\x14\x16\x18]\0[\4\x0b-\x0d]", file):
            parts["signature"] = file
        elif key := re.fullmatch(rb"(?s)(?:..)??(\0[\1\x23]\0[\4\x0b-\x0d].*)", file):
            parts["key"] = key[1]
        elif file[1:4] == bytes(3) and file[132:] and len(file) == 136 + 532 * file[132]:
            slots = (at + 4 + 66 * n for at in range(136, len(file), 532) for n in range(min(8, file[at])))
            parts["values"] = b"".join(file[slot + 2 : slot + 2 + file[slot]] for slot in slots)
        else:
            parts.setdefault("values", file)
    if missing := sorted({"signature", "key", "values"} - set(parts)):
        raise ConfigError(
            f"The TPM quote is incomplete (missing: {', '.join(missing)}). Pass the files written by"
            " `tpm2_quote -s SIGNATURE -o VALUES` and `tpm2_readpublic -o KEY`. Use their default formats,"
            " because PEM omits the key's attributes."
        )
    return HardwareEvidence(
        message, tuple(leaves[:1]), b"", parts["signature"], parts["key"], parts["values"]
    )


def _read_roots(file: Path) -> dict[bytes, bytes]:
    from comity.attestation.evidence.verifying import find_root_certificates

    if not (roots := find_root_certificates(read_evidence_file(file))):
        raise ConfigError(f"--root {file} does not contain a root certificate in PEM or DER format.")
    return roots


EndorsementsArgument = Annotated[
    list[Path] | None,
    declare_argument(
        "[ENDORSEMENT]...",
        "Additional files needed to verify the evidence: certificates, certificate revocation lists,"
        " Intel's signed verification data (collateral), or other files written by the `tpm2_quote` tool.",
    ),
]
FileArgument = Annotated[
    Path,
    declare_argument(
        "FILE",
        "The attestation evidence that the hardware produced, in binary, hex, or base64 format. Vendors"
        " call this a report, quote, or document.",
    ),
]
MomentOption = Annotated[
    str, declare_option("TIME", "Verify as of this UTC time. Defaults to the current time.", "--at")
]
RootOption = Annotated[
    list[Path] | None,
    declare_option(
        "FILE",
        "An additional root certificate to trust. For TPM evidence, use this option to trust the TPM"
        " manufacturer's CA. May be repeated.",
    ),
]
FirmwareOption = Annotated[
    list[str] | None, declare_option("NAME:N.N", "Minimum acceptable firmware version. May be repeated.")
]
NonceOption = Annotated[str | None, declare_option("HEX", "Nonce that the evidence must contain.")]


@register_command(
    app,
    "check",
    "comity evidence check report.bin vcek.der cert_chain.pem --firmware milan:3.0.8.115",
    "comity evidence check quote.dat collateral.json --at 2025-06-20",
    "comity evidence check quote.msg quote.sig quote.pcrs ak.pub ek.der --root maker.pem",
    statuses=(
        "[bold]Exit status:[/bold] 0 if the evidence supports trust tier 1 or higher, 1 if a check failed"
        " (tier 0), or 2 if an option or file is invalid."
    ),
)
def check(
    file: FileArgument,
    endorsements: EndorsementsArgument = None,
    nonce: NonceOption = None,
    moment: MomentOption = "",
    root: RootOption = None,
    firmware: FirmwareOption = None,
    as_json: JsonOption = False,
) -> None:
    """Verify hardware attestation evidence, and show the highest trust tier it supports.

    Tiers 2 and 3 are experimental, because no step has run with them on real hardware.

    The command accepts TPM, AMD SEV-SNP, Azure, Intel TDX, and AWS Nitro evidence. It runs several checks,
    and prints the highest trust tier that each check allows. The overall tier is the lowest of those tiers.
    If the overall tier is 1 or higher, the command also prints the platform and firmware values to pass to
    `comity reference publish`. It does not need a node and does not download anything.

    Pass supporting files after the evidence file, in any order. AMD SEV-SNP evidence needs the certificate of
    the key that signed it (which AMD calls the VCEK or VLEK) and AMD's certificate chain. JSON evidence from
    Azure needs AMD's certificate chain. AMD's certificate revocation list is optional.

    Intel TDX evidence is limited to tier 2 unless you also pass Intel's signed verification data, which Intel
    calls collateral. AWS Nitro evidence needs no supporting files, but if it is more than three hours old,
    you must use --at to verify it as of an earlier time.

    For TPM evidence, pass the three files that the `tpm2_quote` tool writes: the message first, and then the
    signature and the register values. Also pass the public key file from `tpm2_readpublic -o`, and the
    certificate that the manufacturer issued for the TPM (its endorsement certificate).
    """
    from comity.attestation.evidence import nitro
    from comity.attestation.evidence.verdict import (
        TIER_MAX,
        VerifierContext,
        check_firmware_requirements,
        compute_platform_digest,
        validate_firmware_minimums,
    )
    from comity.attestation.evidence.verifying import verify_evidence

    if nonce is not None and not re.fullmatch(r"(0x)?([0-9A-Fa-f]{2})+", nonce):
        raise ConfigError(f"--nonce {nonce!r:.80} is not valid hex. Use two hex digits per byte.")
    t = parse_time_option("--at", moment) if moment else int(time.time())
    supporting_files = [read_evidence_file(path) for path in endorsements or ()]
    roots = {digest: der for path in root or () for digest, der in _read_roots(path).items()}
    kind, quoted = _read_evidence(file, supporting_files)
    validate_firmware_minimums(kind, firmware or ())
    _require_endorsements(kind, endorsements or [], supporting_files)
    expected = bytes.fromhex(nonce.removeprefix("0x")) if nonce else None
    verdict = verify_evidence(
        kind, quoted, VerifierContext(t, expected, (*supporting_files, *roots.values()), frozenset(roots))
    )
    if verdict.tier:
        verdict.lines += check_firmware_requirements(verdict, firmware or ())
    deciding = verdict.limiting_line if verdict.tier < TIER_MAX else None
    is_valid = verdict.tier > 0
    is_time_dependent = deciding is not None and deciding.depends_on_time
    made_at = nitro.read_document_timestamp(quoted.report) if is_time_dependent and kind == "nitro" else None
    suggested = format_time(min(made_at, 2**37)) if made_at else "TIME"
    result = {
        "kind": kind,
        "at": t,
        "tier": verdict.tier,
        "lines": [
            {"check": line.check, "tier": line.tier, "text": line.text, "deciding": line is deciding}
            for line in verdict.lines
        ],
        "platform": compute_platform_digest(kind, verdict).hex() if is_valid else "",
        "firmware": verdict.firmware if is_valid else "",
        "boot": {name: value.hex() for name, value in verdict.boot.items() if is_valid},
        "hint": f"To verify it as of a different time, add --at {suggested}." if is_time_dependent else "",
    }
    print_output(
        result, as_json, lambda out: _print_evidence_checks(out, result, has_nonce=nonce is not None)
    )
    if not is_valid:
        raise typer.Exit(NEGATIVE)


def _require_endorsements(kind: Hardware, paths: list[Path], contents: list[bytes]) -> None:
    from comity.attestation.evidence.verifying import is_endorsement

    for path, data in zip(paths, contents, strict=True):
        if kind != "tpm2" and not is_endorsement(kind, data):
            raise ConfigError(
                f"{path} is corrupted, or does not contain a certificate, revocation list, or collateral"
                f" for {kind}."
            )


def _print_evidence_checks(out: Console, result: Json, *, has_nonce: bool) -> None:
    from comity.attestation.evidence.verifying import list_platform_caveats
    from comity.protocol.decision_inputs.editions import Edition

    out.print(f"Evidence type {result['kind']}, checked as of {format_time(result['at'])}:")
    for line in result["lines"]:
        mark = "lowest" if line["deciding"] else ""
        out.print(f"{mark:7} tier {line['tier']}  {line['check']:13}  {line['text']}")
    out.print(f"This evidence supports at most tier {result['tier']}. {result['hint']}".strip())
    if result["tier"]:
        facts = {"platform": result["platform"], "firmware": result["firmware"], **result["boot"]}
        for name in filter(facts.get, facts):
            out.print(f"  {name:11}  {facts[name]}")
        firmware_option = f" --firmware {result['firmware']}" if result["firmware"] else ""
        if not has_nonce:
            out.print(
                "Without --nonce, there is no proof of when the evidence was generated, or that it was"
                " generated for you."
            )
        if result["kind"] == "tpm2":
            out.print(
                "Only challenges from other members can prove that the key resides in the certified TPM."
            )
        for caveat in list_platform_caveats(result["kind"], Edition.FOURTH):
            out.print(f"Note that {caveat}.")
        out.print(
            "To use this platform in a coalition, publish reference values for it by passing these options"
            " to `comity reference publish`:"
        )
        out.print(f"  --type {result['kind']} --platform {result['platform']}{firmware_option}")
