"""Schemas and encoding for records and network frames, and the state derived from a set of records.

This package is pure: it uses no clock, socket, disk, or source of randomness, and it makes no policy decisions. An
instance of one of its types is only known to be well-formed. `comity.attestation` verifies that it is authentic.
"""
