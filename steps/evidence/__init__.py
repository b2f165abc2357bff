"""Collects evidence about where a step runs: hashes of its code and packages, and hardware attestation."""
