"""Verifiers for hardware attestation evidence.

Each verifier is a pure function that takes evidence, endorsements, and a time, and produces a verdict. Verifiers know
nothing about records. `attestation/evaluation/evidence.py` compares a verdict with a coalition's reference values.
"""
