"""Verifies the proof of a pooled query offline. The rest of `comity.attestation` never imports this package."""
