"""The work under a permit: reading inputs, starting, recording versions, reports on them, and copies for partners."""
