"""Verifiers of hardware evidence. They are pure: bytes, endorsements and a time go in, and a verdict comes out.

They know no records. `evaluation/evidence.py` compares a verdict with the reference values of a coalition.
"""
