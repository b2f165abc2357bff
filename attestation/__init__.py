"""Verifies records, and evaluates whether they permit a step.

This package uses no clock, socket, disk, or source of randomness, so two honest peers with the same inputs produce
byte-identical results.
"""
