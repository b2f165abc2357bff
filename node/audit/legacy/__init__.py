"""Reads audit reports in formats 1 to 6, which Comity still verifies but no longer writes.

`formats` describes the columns, phrases, and templates of those formats, and `rows_v1` derives the rows of format 1.
Verification compares a report byte for byte, so the behavior of this package must never change.
"""
