"""requests-cache: fetch a page at one site, and read it at another when its server is gone."""

import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import redis
from requests_cache import CachedSession, RedisCache


class Page(BaseHTTPRequestHandler):
    """A page that any GET gets."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"hello")


here, there = (
    CachedSession(backend=RedisCache("requests", connection=redis.Redis.from_url(url)), expire_after=600)
    for url in sys.argv[1:]
)

with HTTPServer(("127.0.0.1", 0), Page) as server:
    threading.Thread(target=server.serve_forever).start()
    address = f"http://127.0.0.1:{server.server_port}/"
    first = here.get(address)
    server.shutdown()

second = there.get(address)
assert (first.from_cache, second.from_cache) == (False, True)
assert second.text == first.text == "hello"
assert there.cache.urls() == [address]
