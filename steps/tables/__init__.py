"""Tables in Arrow: restrict, write, read, digest.

Begin with `arrow`.
"""
