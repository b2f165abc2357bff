"""The web page for people who approve. `static/` holds its JavaScript.

Begin with `app`; `views` has what the page shows.
"""
