"""A cluster of an older release in processes, which a test kills and starts with this one."""

from contextlib import ExitStack

import pytest

from epaxos.bench.harness.ports import free_ports
from tests.compat.evaluating import Replica
from tests.compat.releases import ROOT, release

NAMES = ("CA", "VA", "IR")
CHECKPOINTS = "replica.status()['checkpoints']"


class Restart(ExitStack):
    """Three processes of a module of this folder."""

    def __init__(self, version, folder, cluster_text, *program):
        super().__init__()
        if not (old := release(version)).in_history:
            pytest.skip(f"the history here does not reach back to {version}: `git fetch --unshallow` gets it")
        self.folder, self.program, self.replicas = folder, program, {}
        self.ports = free_ports(8)  # two are for a further replica
        text = cluster_text(3, ports=self.ports[:6]) + "[limits]\ncheckpoint_bytes = 65536"
        (folder / "cluster.toml").write_text(text)
        for replica in self.start(NAMES, old.source):
            replica.until(f"replica.cluster_version == {old.schema}")

    def start(self, names, source=ROOT):
        self.replicas |= {name: Replica(self, self.folder, name, source, *self.program) for name in names}
        return [self.replicas[name] for name in names]

    def kill(self):
        while self.replicas:
            self.replicas.popitem()[1].kill()

    def compare(self, nudge="False"):
        """Wait until all replicas have compared their states at a new checkpoint."""
        before = max(int(replica(f"{CHECKPOINTS}['executed']")) for replica in self.replicas.values())
        for replica in self.replicas.values():
            replica.until(f"{CHECKPOINTS}['kept_everywhere'] > {before} or {nudge}")
        assert not any("states_differ" in (self.folder / f"{name}.log").read_text() for name in NAMES)
