"""Pooled queries: the SQL compiler, each site's aggregates and disclosure checks, and the requester's step.

This code runs in the processes that read the data.
"""
