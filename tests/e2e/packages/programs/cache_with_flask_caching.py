"""Flask-Caching: compute the answer of a view at one site, and serve it at another."""

import sys

from flask import Flask
from flask_caching import Cache


def site(url: str) -> tuple[Flask, Cache]:
    """The same application at each site; only the second answer tells that it was computed anew."""
    app = Flask(__name__)
    cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url, "CACHE_KEY_PREFIX": "flask:"})

    @app.route("/report")
    @cache.cached(timeout=600, query_string=True)
    def report() -> str:
        return f"computed with {url}"

    return app, cache


(here, cache), (there, _) = map(site, sys.argv[1:])

computed = here.test_client().get("/report?year=1").text
assert computed == f"computed with {sys.argv[1]}"
assert there.test_client().get("/report?year=1").text == computed
assert there.test_client().get("/report?year=2").text != computed
with here.app_context():
    assert cache.clear()
assert there.test_client().get("/report?year=1").text != computed
