"""The life of an intent. This code decides, signs and writes; `facts` only reads, and `views` shows.

A step goes through `drafting`, `deciding` and `work`. `runs` does the same for all steps of a run.
"""
