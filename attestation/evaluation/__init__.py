"""Evaluates a vote request and its evidence to produce a vote, and tallies votes into a decision.

Start with `attestation/evaluation/evaluator.py`. `attestation/evaluation/tally.py` counts the votes.
"""
