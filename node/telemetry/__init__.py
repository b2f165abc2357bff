"""Log lines, metrics, and signs of life for systemd.

Begin with `instrumented_core`: it counts and logs around the machines.
"""
