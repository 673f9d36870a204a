"""kombu: send messages at one site, and receive each once at another."""

import sys

from kombu import Connection

here, there = (Connection(url, transport_options={"global_keyprefix": "kombu:"}) for url in sys.argv[1:])

with here.SimpleQueue("orders") as sender, there.SimpleQueue("orders") as receiver:
    for number in range(20):
        sender.put({"order": number})
    for number in range(20):
        message = receiver.get(timeout=60)
        assert message.payload == {"order": number}
        message.ack()
    sender.put("again")
    receiver.get(timeout=60).requeue()
    message = receiver.get(timeout=60)
    assert message.payload == "again" and message.delivery_info["redelivered"] is not None
    message.ack()
here.release()
there.release()
