"""Tables in Arrow: write, read, digest.

Begin with `arrow`.
"""
