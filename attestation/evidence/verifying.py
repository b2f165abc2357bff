"""The entry to the verifiers. It imports a verifier when evidence of its kind first arrives."""

from __future__ import annotations

from importlib import import_module
from typing import Final

from comity.attestation.evidence.verdict import Given, UnsoundError, Verdict
from comity.protocol.evidence import Hardware, Quoted

_MODULES: Final = {"tpm2": "tpm", "snp": "snp", "snp_vtpm": "azure", "tdx": "tdx", "nitro": "nitro"}


def verify(kind: Hardware, quoted: Quoted, given: Given) -> Verdict:
    """Verify evidence of one kind. Bad bytes never raise: they give a line of tier 0."""
    verifier = import_module(f"comity.attestation.evidence.{_MODULES[kind]}")
    verdict = Verdict()
    try:
        verifier.verify(quoted, given, verdict)
    except UnsoundError as error:
        verdict.lines.append(error.line)
    except (ValueError, LookupError, TypeError, ArithmeticError) as error:
        # No input is known to get here. A mistake in a parser must not let one member stop the voters.
        verdict.say("form", f"The verifier failed on this evidence with {type(error).__name__}.", 0)
    return verdict
