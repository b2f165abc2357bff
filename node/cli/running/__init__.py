"""Commands that run work, adopt existing data, or share data with partners.

These are `comity exec`, `launch`, `adopt`, `inspect`, `preview`, `dev`, `pool`, `offer`, and `share`.
"""
