"""The forms of records and frames, their encoding, and the state that follows from a set of records.

This package is pure: it uses no clock, socket, disk or random source, and it judges nothing. A value of these types is
only well-formed. `comity.attestation` verifies that it is genuine.
"""
