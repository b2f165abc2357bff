"""The voter and requester state machines, and the set of records that they work on.

Start reading at `attestation/state_machines/voter.py` and `attestation/state_machines/requester.py`, which consume
events and return effects.
"""
