"""Flask-Session: log in at one site, and stay logged in at another."""

import sys

import redis
from flask import Flask, session
from flask_session import Session


def site(url: str) -> Flask:
    """The same application at each site."""
    app = Flask(__name__)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=redis.Redis.from_url(url))
    Session(app)

    @app.post("/login/<name>")
    def login(name: str) -> str:
        session["name"] = name
        return "welcome"

    @app.get("/")
    def home() -> str:
        return str(session.get("name"))

    @app.post("/logout")
    def logout() -> str:
        session.clear()
        return "bye"

    return app


here, there = (site(url).test_client() for url in sys.argv[1:])

here.post("/login/Ann")
cookie = here.get_cookie("session")
assert cookie is not None
there.set_cookie("session", cookie.value)
assert there.get("/").text == "Ann"
there.post("/logout")
assert here.get("/").text == "None"
