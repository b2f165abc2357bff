"""Manages a coalition's files: drafting, signing, and joining `coalition.toml`, reading policies, and invitations.

Start with `node/coalition/coalition_file.py`, which reads and writes `coalition.toml`.
`node/coalition/epoch_signing.py` drafts and signs it.
"""
