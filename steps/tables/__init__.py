"""Reads, writes, inspects, and hashes tables using Apache Arrow.

Start reading at `steps/tables/arrow.py`.
"""
