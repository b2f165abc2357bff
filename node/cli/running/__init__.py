"""Run or adopt work: `comity exec`, `launch`, `adopt`, `preview`, `dev`, `pool` and `offer`."""
