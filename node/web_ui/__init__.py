"""The web UI for approvers. Its JavaScript is in `static/`.

Start with `node/web_ui/app.py`. `node/web_ui/views.py` builds the data that the web UI displays.
"""
