"""Formats for transferring records and data between nodes, stores, and auditors.

The formats are peer-to-peer messages (frames), gossip notices, bundles, sealed files, and sidecars, which are the
records stored next to an asset's data.
"""
