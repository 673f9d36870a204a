"""Turn the access logs of a service, one file for each site, into a trace for `epaxos bench compare --trace`.

    python make_trace.py CA=ca.log VA=va.log IR=ir.log > trace.csv
    epaxos bench compare --sites CA,VA,IR --trace trace.csv

A log has one JSON object on each line. Change `command` to fit yours:

    {"time": "2026-03-01T12:00:00.250Z", "method": "GET", "account": "ann"}
    {"time": "2026-03-01T12:00:00.310Z", "method": "POST", "account": "ann", "to": "bob"}
"""

import csv
import json
import sys
from datetime import datetime
from typing import Any
from urllib.parse import quote


def command(request: dict[str, Any]) -> tuple[float, str, list[str]]:
    """Return the Unix time at which a request arrived, its operation, and the keys that it touches."""
    op = "read" if request["method"] == "GET" else "write"
    keys = [f"account:{request[name]}" for name in ("account", "to") if name in request]
    return datetime.fromisoformat(request["time"]).timestamp(), op, keys


def main() -> None:
    """Print the trace. Its rows need not be sorted, and its times may count from any moment."""
    trace = csv.writer(sys.stdout, lineterminator="\n")
    trace.writerow(["at_ms", "site", "op", "keys"])
    for site, path in (argument.split("=", 1) for argument in sys.argv[1:]):
        with open(path, encoding="utf-8") as log:
            for line in filter(str.strip, log):
                at_s, op, keys = command(json.loads(line))
                if keys:  # spaces separate the keys, so `quote` escapes those inside of a key
                    trace.writerow([f"{1000 * at_s:.3f}", site, op, " ".join(quote(key, safe=":") for key in keys)])


if __name__ == "__main__":
    main()
