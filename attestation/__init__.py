"""Verifies records, and judges whether they permit a step.

The code uses no clock, socket, disk or random source. So two honest peers with the same inputs agree to the byte.
"""
