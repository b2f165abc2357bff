"""Commands that run work or adopt existing data.

These are `comity exec`, `launch`, `adopt`, `preview`, `dev`, `pool`, and `offer`.
"""
