"""Calls the web UI's API without a browser."""

import requests

from comity.node.client.coalition_choice import COALITION_HEADER


class WebUiSession(requests.Session):
    """A session in the web UI, which logs in with a one-time link and then calls the API as the browser does."""

    def __init__(self, link):
        super().__init__()
        address, _, code = link.partition("#code=")
        self.origin = address.rstrip("/")
        self.trust_env = False
        response = self.post(f"{self.origin}/api/login", json={"code": code}, headers={"Origin": self.origin})
        self.headers["X-Comity-Page-Key"] = response.json()["key"]

    def get(self, route, **parameters):
        response = super().get(f"{self.origin}/api/{route}", params=parameters)
        if response.status_code == 409 and (error := response.json())["code"] == "coalition_other":
            response = super().get(response.url, headers={COALITION_HEADER: error["hint"]})
        response.raise_for_status()
        return response.json()
