"""Exports bundles, and verifies them offline.

Start with `attestation/bundles/offline.py`.
"""
