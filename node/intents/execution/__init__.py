"""Handles work under a permit: input reads, start records, new versions, reports on them, and copies for partners."""
