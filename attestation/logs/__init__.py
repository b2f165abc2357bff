"""Append-only logs: Merkle trees, their signed checkpoints, and the rule for when a witness cosigns.

Start reading at `attestation/logs/witness.py`. Spec: docs/spec/logs.md.
"""
