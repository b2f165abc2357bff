"""The `comity verify` command, which verifies a bundle offline and prints the result.

The coalition's roots come from `--roots` or `--fingerprint`. `node/cli/provenance/verify_report.py` handles directories
from `comity audit` and `comity usage`, and `node/cli/provenance/verify_pooled.py` handles proofs of pooled queries.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from comity.node.cli.provenance.verify_output import WRITER_CLAIMS, print_bundle_report
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE, UNMET, USAGE
from comity.node.cli.terminal.invocation import get_running_command
from comity.node.cli.terminal.options import JsonOption, declare_argument, declare_option
from comity.node.cli.terminal.output import print_output
from comity.node.cli.terminal.progress import show_progress
from comity.node.client.problems import RequestRefusedError
from comity.node.messages.vouchers import build_voucher_rows
from comity.node.messages.workloads import describe_workload
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.limits import BUNDLE_BYTES_MAX

if TYPE_CHECKING:
    from comity.attestation.bundles.offline import BundleReport
    from comity.attestation.bundles.roots import Roots

app = create_command_group()

RootsOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "The roots file that identifies the coalition. Obtain it through a different channel than the"
        " bundle.",
    ),
]
FingerprintOption = Annotated[
    str | None,
    declare_option(
        "HEX",
        "Fingerprint of the coalition's roots, to use instead of a roots file. Pass all 64 hex digits,"
        " or at least the first 32.",
    ),
]
RequireOption = Annotated[
    list[str] | None,
    declare_option(
        "PARTS",
        "Comma-separated list of the summary checks that the report must pass. `enforced` (the rules were enforced)"
        " and `whole` (the history is complete) are required by default, and you can add `witnessed` (others"
        " confirm the history). With this option, unsigned files and reports from before 0.4.0 fail too.",
    ),
]
AcceptOption = Annotated[
    list[str] | None,
    declare_option("PARTS", "Comma-separated list of the summary checks that may fail, such as `enforced`."),
]
WitnessOption = Annotated[
    list[str] | None,
    declare_option(
        "KEY",
        "Public key (verifier key) of a witness that you trust. Verification fails unless this witness"
        " has cosigned the log in the audit report.",
    ),
]


@register_command(
    app,
    "verify",
    "comity verify survival.bundle --roots roots.toml",
    "comity verify vendor.bundle --data vendor.csv --fingerprint FINGERPRINT",
    "comity verify wards.proof --fingerprint FINGERPRINT --json",
    "comity verify november --fingerprint FINGERPRINT",
    "comity verify december.zip --after november.zip --require witnessed",
    statuses=(
        f"[bold]Exit status:[/bold] 0 verified; {NEGATIVE} altered or not authentic; {USAGE} invalid option or file;"
        f" {UNMET} authentic report with a failed summary check."
    ),
    has_details=True,
)
def verify(
    bundle: Annotated[
        Path,
        declare_argument(
            "BUNDLE", "A lineage bundle, a proof from `comity pool`, or a report (directory or zip file)."
        ),
    ],
    roots: RootsOption = None,
    fingerprint: FingerprintOption = None,
    data: Annotated[
        Path | None,
        declare_option(
            "FILE", "The file that came with the bundle. Checks it against the record and the permit."
        ),
    ] = None,
    after: Annotated[
        Path | None,
        declare_option(
            "REPORT",
            "An earlier report from the same node. Verifies that this report's history continues from it.",
        ),
    ] = None,
    witness: WitnessOption = None,
    require: RequireOption = None,
    accept: AcceptOption = None,
    as_json: JsonOption = False,
) -> None:
    """Verify a bundle or report offline, without a node.

    With --verbose, the command reports one of two verification levels. The level `signed` means that all
    signatures, record chains, and certificates are valid, and that the records follow the protocol's rules. The
    higher level, `re-judged`, means that the command also re-evaluated the policy for every decision, and that each
    result matched the signed one byte for byte. The lower level is reported even without --verbose.

    With --data, the command also checks that the file has the recorded digest, even within a gzip or ZIP file.
    Decrypt an encrypted file first. With the `tables` extra, it then checks the file's columns, row count, and
    masks, unless the file has a custom layout. It lists what it didn't check, such as opt-outs.

    For an audit report, the command also regenerates the HTML page and tables from the signed records, and
    checks that they match the ones in the report. If the report is authentic, but doesn't prove that the rules
    were enforced and that the history is complete, the command exits with status 4, unless you pass --accept.

    If verification fails, the command prints the affected record and the reason, and exits with status 1.

    Each roots file refers to one configuration version (epoch) of the coalition. To verify a bundle that
    predates that version, you need the roots file for an earlier version. Any member can generate it with
    `comity coalition roots --epoch N`.
    """
    from comity.node.audit.zip_extraction import extract_if_zipped

    with extract_if_zipped(bundle) as unpacked_path:
        if not unpacked_path.is_dir() and (after or witness or require or accept):
            raise ConfigError(
                f"--after, --witness, --require, and --accept apply only to reports, and {bundle} is not a report"
                " directory."
            )
        if unpacked_path.is_dir() and data is not None:
            raise ConfigError(_DATA_USAGE.format(bundle, "a report"))
        path = roots or unpacked_path / "roots.toml"
        if roots is not None or path.exists():
            pinned_roots = _read_roots(
                path, str(roots or bundle / path.name), fingerprint, is_from_report=roots is None
            )
        else:
            pinned_roots = _find_roots_in_bundle(bundle, None if unpacked_path.is_dir() else fingerprint)
        try:
            if unpacked_path.is_dir():
                from comity.node.cli.provenance.verify_report import (
                    ReportRequirements,
                    verify_report_directory,
                )

                is_pinned = fingerprint is not None or unpacked_path.resolve() not in path.resolve().parents
                requirements = ReportRequirements.from_options(
                    after, witness or (), require or (), accept or ()
                )
                verify_report_directory(
                    unpacked_path, pinned_roots, requirements, is_pinned=is_pinned, as_json=as_json
                )
            else:
                _verify_file(
                    bundle, pinned_roots, data, has_fingerprint=fingerprint is not None, as_json=as_json
                )
        except VerificationError as exc:
            if exc.reason != "pin_not_reached":
                raise
            raise RequestRefusedError(exc.reason, str(exc), hint=_EARLIER_ROOTS_HINT) from exc


def _read_roots(path: Path, name: str, fingerprint: str | None, *, is_from_report: bool) -> Roots:
    from comity.attestation.bundles.roots import parse_roots, require_fingerprint
    from comity.node.node_dir.private_files import read_file

    # Use the size limit for bundles, so that the roots parser is the one to report that a large file contains no roots.
    roots = parse_roots(read_file(path, BUNDLE_BYTES_MAX)[0], name)
    if fingerprint is not None:
        if is_from_report:
            from comity.node.cli.provenance.verify_report import find_roots_by_fingerprint

            roots = find_roots_by_fingerprint(fingerprint, path.parent, roots)
        require_fingerprint(fingerprint, roots, name)
    return roots


def _find_roots_in_bundle(file: Path, digits: str | None) -> Roots:
    """Find a coalition's roots in a bundle or a pooled query's proof, given the `--fingerprint` value.

    Each epoch in the file has its own roots, so the function tries each epoch until the fingerprint matches.
    """
    from comity.attestation.bundles.roots import build_roots, require_fingerprint
    from comity.node.node_dir.private_files import read_file
    from comity.protocol.exchange.bundle import decode_bundle
    from comity.protocol.pooling.files import PROOF_MAGIC, decode_pooled_proof

    if digits is None:
        raise typer.BadParameter(
            f"Specify who {file} should come from, using --roots FILE or (for a single file) --fingerprint HEX. Get"
            " either one from the sender, through a different channel than the file."
        )
    data, _ = read_file(file, BUNDLE_BYTES_MAX)
    bundle = decode_pooled_proof(data).bundle if data.startswith(PROOF_MAGIC) else data
    try:
        epochs = decode_bundle(bundle).epochs
        for number in range(len(epochs)):
            with suppress(VerificationError):
                roots = build_roots(epochs, number)
                require_fingerprint(digits, roots)
                return roots
    except DecodeError as exc:
        raise DecodeError(f"{file}: {_explain_decode_error(bundle, exc)}") from exc
    if get_running_command().is_brief:
        raise VerificationError(
            "roots_other",
            f"{file} either comes from a different sender or is older than this fingerprint. Ask the sender for the"
            " fingerprint that was printed when the file was created. If it was lost, add --verbose for another way.",
        )
    raise VerificationError(
        "roots_other",
        f"{file} either comes from a different coalition or is older than this fingerprint. Any member can"
        " provide earlier fingerprints by running `comity coalition roots --epoch N`.",
    )


def _verify_file(
    bundle: Path, pinned_roots: Roots, data_file: Path | None, *, has_fingerprint: bool, as_json: bool
) -> None:
    from comity.attestation.bundles.engine_ids import verify_with_pinned_engines
    from comity.attestation.bundles.offline import verify_bundle
    from comity.attestation.bundles.roots import compute_roots_fingerprint
    from comity.node.cli.provenance.verify_content import BundleDescriber
    from comity.node.cli.provenance.verify_data import verify_data_file
    from comity.node.node_dir.private_files import read_file
    from comity.protocol.exchange.bundle import decode_bundle, list_requested_targets
    from comity.protocol.pooling.files import PROOF_MAGIC

    digits = compute_roots_fingerprint(pinned_roots).hex()
    data, _ = read_file(bundle, BUNDLE_BYTES_MAX)
    if data.startswith(PROOF_MAGIC):
        from comity.node.cli.provenance.verify_pooled import verify_pooled_file

        if data_file is not None:
            raise ConfigError(_DATA_USAGE.format(bundle, "the proof of a pooled query"))
        verify_pooled_file(data, pinned_roots, as_json=as_json)
        return
    try:
        with show_progress("reading the bundle", as_json=as_json) as progress:
            report = verify_with_pinned_engines(
                partial(verify_bundle, data, pinned_roots, progress=progress.update)
            )
    except DecodeError as exc:
        raise DecodeError(f"{bundle}: {_explain_decode_error(data, exc)}") from exc
    decoded = decode_bundle(data)
    contents = BundleDescriber(decoded.records)
    requested = {target.hex() for target in list_requested_targets(decoded)}
    targets = tuple(
        target | contents.describe_version(bytes.fromhex(target["id"]))
        for target in report.targets
        if target["id"] in requested
    )
    report = replace(report, targets=targets)
    value = _convert_report_to_dict(report, pinned_roots, digits)
    checks = None
    if data_file is not None:
        with show_progress("checking the file", as_json=as_json):
            checks = verify_data_file(data_file, contents.find_only_version(requested))
        value["data"] = asdict(checks)
        value["writer_claims"] = [name for name in value["writer_claims"] if name not in checks.checked]
    print_output(
        value,
        as_json,
        lambda out: print_bundle_report(out, report, pinned_roots, checks, has_fingerprint=has_fingerprint),
    )


def _convert_report_to_dict(report: BundleReport, pinned_roots: Roots, digits: str) -> dict[str, Any]:
    return {
        "verified": True,
        "level": report.level,
        "cosigned": report.cosigned,
        "fingerprint": digits,
        "coalition": report.coalition.hex(),
        "coalition_name": pinned_roots.name,
        "epoch": report.epoch_number,
        "records": report.records,
        "kinds": report.kinds,
        "votes_rejudged": report.votes_rejudged,
        "why_not_rejudged": report.why_not_rejudged,
        "targets": list(report.targets),
        "writer_claims": ["outcome", *WRITER_CLAIMS],
        "workloads": [
            {
                "actuation": version.id.hex(),
                "asset": version.body.asset,
                "partition": version.body.partition,
                "generation": version.body.generation,
                **describe_workload(workload, version.member),
            }
            for version, workload in report.workloads
        ],
        "notes": list(report.notes),
        "crossed_into": list(report.crossed_into),
        "vouched": build_voucher_rows(report.vouched),
        "members_changed": [asdict(change) for change in report.members_changed],
    }


_DATA_USAGE = "--data applies only to the bundle for one version, and {} is {}."
_EARLIER_ROOTS_HINT = (
    "Ask a member for the roots of an epoch that the bundle includes (`comity coalition roots --epoch N`),"
    " or for a new export of the bundle. Obtain the roots through the same channel as your current roots,"
    " never together with the bundle."
)


def _explain_decode_error(data: bytes, error: DecodeError) -> str:
    """Explain why the data is not a bundle, without exposing the decoding library's error message."""
    if not data:
        return "This is not a bundle. The file is empty."
    corruption_message = "The bundle is corrupted or comes from a different version of Comity"
    cause = error.__cause__
    if cause is None:
        return f"{corruption_message}: {error}"
    if isinstance(cause, DecodeError):
        # The outer error only adds the position of the unreadable record.
        return f"{corruption_message}: {str(error).removesuffix(f': {cause}')} cannot be read."
    if isinstance(cause, msgspec.ValidationError):
        return "This is not a bundle. The file is valid MessagePack, but has a different structure."
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return "This is not a bundle, or it is truncated or corrupted."
    return (
        "This is a text file, not a bundle."
        if text.isprintable() or "\n" in text
        else "This is not a bundle."
    )
