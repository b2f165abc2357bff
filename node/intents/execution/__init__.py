"""Handles the work that a step does once it has a permit.

This package verifies the inputs that the step reads, and records the start of its work and the versions that it writes.
It also records check results for those versions, and authorizes copies for partners.
"""
