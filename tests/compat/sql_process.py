"""A replica of SQLite or a worker, for `evaluating.Replica`. A worker inserts all the time."""

import secrets
import sys
import threading

import epaxos


def insert(db, answers, has_ended):
    while not has_ended.wait(0.02):
        name = secrets.token_hex(8)
        sale = "INSERT INTO sale (name) VALUES (?)", [name]
        line = "INSERT INTO line VALUES (last_insert_rowid()) -- " + "x" * 1_000  # that brings checkpoints
        answers[name] = db.transaction([sale, line])[0].lastrowid


def main(file, name, data, near=None):
    def attempt(*statements):
        try:
            return db.transaction(statements)[-1]
        except epaxos.Refused as error:
            return str(error), getattr(error, "sqlite_errorname", None)

    if near is None:
        opened = epaxos.open_replica(file, name, lambda: epaxos.SqliteMachine(f"{name}.db"), data=data, clients=True)
    else:
        opened = epaxos.connect(epaxos.SqliteMachine, file, near, timeout_s=120)
    with opened as replica:
        db, answers, has_ended = replica if near else epaxos.sql(replica), {}, threading.Event()
        other = type(db)(db._run)  # a handle whose last rowid the load does not change
        load = threading.Thread(target=insert, args=(db, answers, has_ended), daemon=True)
        for line in sys.stdin:
            print(repr(eval(line, locals())), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
