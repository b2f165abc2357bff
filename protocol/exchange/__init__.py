"""Formats for transferring records and data: peer frames, gossip notices, bundles, sidecars, and sealed files."""
