"""Flask-Limiter: refuse a request at one site after too many at both."""

import sys

from flask import Flask
from flask_limiter import Limiter
from flask_limiter.util import get_remote_address


def site(url: str) -> Flask:
    """The same application at each site."""
    app = Flask(__name__)
    limiter = Limiter(get_remote_address, app=app, storage_uri=url, strategy="moving-window", headers_enabled=True)

    @app.get("/")
    @limiter.limit("3 per day")
    def home() -> str:
        return "hello"

    return app


here, there = (site(url).test_client() for url in sys.argv[1:])

assert [client.get("/").status_code for client in (here, there, here, there)] == [200, 200, 200, 429]
assert here.get("/").headers["X-RateLimit-Remaining"] == "0"
