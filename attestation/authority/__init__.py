"""Checks that records are authentic, based on signatures, keys, credentials, and epochs.

Start with `attestation/authority/verification.py`, which contains the only function that verifies a record.
"""
