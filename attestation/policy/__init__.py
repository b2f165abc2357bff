"""Parses, validates, evaluates, and lints Cedar rules.

Start reading at `attestation/policy/engine.py`, which evaluates the rules.
"""
