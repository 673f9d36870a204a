"""python-socketio: tell a browser that is connected to the server of another site."""

import queue
import sys
import threading
import time

import socketio
from werkzeug.serving import make_server

here, there = sys.argv[1:]

sockets = socketio.Server(async_mode="threading", client_manager=socketio.RedisManager(here))
web = make_server("127.0.0.1", 0, socketio.WSGIApp(sockets), threaded=True)
threading.Thread(target=web.serve_forever, daemon=True).start()

browser = socketio.Client()
heard: queue.Queue[dict[str, int]] = queue.Queue()
browser.on("news", heard.put)
browser.connect(f"http://127.0.0.1:{web.server_port}")
elsewhere = socketio.RedisManager(there, write_only=True)
while heard.empty():  # the server may subscribe only after the browser has connected
    elsewhere.emit("news", {"goals": 3})
    time.sleep(0.1)
assert heard.get() == {"goals": 3}
browser.disconnect()
web.shutdown()
