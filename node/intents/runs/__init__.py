"""Whole runs: decides before their launch, holds those that wait, and observes steps that nobody governs yet."""
