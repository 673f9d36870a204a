"""The recipe of deploy.md for systemd, and then the rotations of add-users.md and use-tls.md under load."""

import signal
import subprocess
from pathlib import Path

from tests.conftest import WITHIN_S
from tests.e2e.deploy.hosts import IN_NAMESPACES, OUTSIDE, UNIT_COMMAND, open_hosts, recipe, until

pytestmark = IN_NAMESPACES

HOSTS = {name: f"{name.lower()}.example.org" for name in ("CA", "VA", "IR")}
WRITER = """
import itertools, select, sys, epaxos
with epaxos.SyncClient("app/cluster.toml", "CA") as kv:
    for count in itertools.count(1):
        assert kv.incr("n") == count
        if select.select([sys.stdin], [], [], 0.02)[0]:
            print(kv.incr("n") - 1 == count, count)
            break
"""


def test_no_write_fails_while_a_password_and_certificates_change_and_a_replica_dies(tmp_path: Path) -> None:
    def shell(*lines: str) -> str:
        return hosts.run(OUTSIDE, "sh", "-ec", "\n".join(("exec 2>&1", *lines)))

    def logged(event: str) -> int:
        return (tmp_path / "log").read_text().count(f'"{event}"')

    def reload(times: int) -> None:
        for process in replicas:
            process.send_signal(signal.SIGHUP)
        until(lambda: logged("reloaded") == 3 * times)

    with open_hosts(tmp_path, *HOSTS.values()) as hosts, (tmp_path / "log").open("a") as log:
        shell(*recipe("systemd")[1:], "mkdir app; cp cluster.toml password app; ln -s ../certs app")
        commands = {host: UNIT_COMMAND.replace("%i", name).split() for name, host in HOSTS.items()}
        replicas = [hosts.start(host, *words, stderr=log) for host, words in commands.items()]
        assert shell(f"epaxos health --wait {WITHIN_S}") == "healthy: 3 of 3 ready, 1 voter may fail\n"
        stranger = f"rediss://{HOSTS['CA']}?ssl_ca_certs=certs/ca.crt"
        assert "NOAUTH" in shell(f"! epaxos do flushall --endpoint '{stranger}'") and not logged("login_off")

        writer = hosts.start(OUTSIDE, "python", "-c", WRITER, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        until(lambda: shell("epaxos exists n").strip() == "1")
        shell("openssl rand -hex 32 >next", """sed -i '1a next_password = { file = "next" }' cluster.toml""")
        reload(1)
        shell("cp next app/password", "cp next password", "sed -i /next_password/d cluster.toml")
        reload(2)
        shell("epaxos certs renew")
        until(lambda: logged("tls_reloaded") == 3)
        assert shell(f"epaxos health --wait {WITHIN_S}").startswith("healthy")

        replicas[0].kill()
        before = int(shell("epaxos get n"))
        until(lambda: int(shell("epaxos get n")) > before + 10)
        is_exact, count = writer.communicate("\n", timeout=WITHIN_S)[0].split()
        assert (is_exact, writer.returncode, logged("auth_failed")) == ("True", 0, 0)
        print(f"{count} writes, none failed")
