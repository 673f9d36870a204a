"""A stand-in for Kubernetes, which knows the `kubectl` commands of deploy.md and runs the pods of the manifests.

A pod has a PID namespace, the files of its volumes, and no other writable place. There is no scheduler and no Service.
"""

import json
import os
import re
import select
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

from epaxos.topology.lab.namespaces import socket_in
from tests.conftest import WITHIN_S
from tests.e2e.deploy.hosts import (
    DEPLOY,
    ENTRYPOINT,
    ENVIRONMENT,
    OUTSIDE,
    Hosts,
    first_process,
    open_hosts,
    pod_of,
    until,
)

_KUBECTL = """
import json, socket, sys
given = sys.stdin.read() if {"-i", "-"} & {*sys.argv} else ""
with socket.create_connection(("127.0.0.1", 6443)) as server:
    server.sendall(json.dumps([sys.argv[1:], given]).encode() + b"\\n")
    code, said = json.load(server.makefile())
print(said, end="")
sys.exit(code)
"""
_READ_ONLY = """
mount --bind "$0" "$0"; mount -o remount,bind,ro "$0"
for each in / /tmp /var/tmp; do ! mountpoint -q $each || mount -o remount,bind,ro $each; done
for each in "$0"/claims/*; do mount --bind "$each" "$each"; mount -o remount,bind,rw "$each"; done
cd "$1"; shift; exec "$@"
"""


def host_of(pod: str) -> str:
    return f"{pod}.epaxos-peers" if pod[-1].isdigit() else OUTSIDE


class Pod:
    def __init__(self, cluster: Kubernetes, name: str, spec: dict) -> None:
        (self.container,) = spec["containers"]
        self._cluster, self._name, self._spec = cluster, name, spec
        self._noticed = dict(cluster.files)
        self._root = cluster.folder / "pods" / name
        shutil.rmtree(self._root, ignore_errors=True)
        self.deliver()
        variables = {each["name"]: each.get("value", name) for each in self.container.get("env", ())}
        self._prefix = ["env", *ENVIRONMENT, *map("=".join, variables.items())]
        words = self.container.get("command") or [*ENTRYPOINT, *self.container["args"]]
        words = [word.replace("$(POD_NAME)", name) for word in words]
        self.log = self._root / "log"
        with self.log.open("w") as log:
            box = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
            self.process = self._start(box, words, stdout=log, stderr=log)

    def deliver(self) -> None:
        """Do the work of the kubelet: give the pod the present contents of its volumes."""
        volumes = {each["name"]: each for each in self._spec["volumes"]}
        for mount in self.container["volumeMounts"]:
            at, volume = self._root / mount["mountPath"][1:], volumes.get(mount["name"])
            at.parent.mkdir(parents=True, exist_ok=True)
            if volume is None or "persistentVolumeClaim" in volume:
                claim = volume["persistentVolumeClaim"]["claimName"] if volume else f"{mount['name']}-{self._name}"
                (self._cluster.claims / claim).mkdir(exist_ok=True)
                if not at.exists():
                    at.symlink_to(self._cluster.claims / claim)
                continue
            for source in volume.get("projected", {}).get("sources", [volume]):
                named = source.get("secret") or source["configMap"]
                files = self._cluster.files[named.get("name") or named["secretName"]]
                for item in named.get("items", [{"key": key, "path": key} for key in files]):
                    (path := at / item["path"]).parent.mkdir(parents=True, exist_ok=True)
                    (new := path.with_name(".new")).write_text(files[item["key"]])
                    new.chmod(0o440)
                    new.replace(path)

    def _start(self, box: list[str], words: list[str], **channels) -> subprocess.Popen[str]:
        directory = self.container.get("workingDir", "/etc/epaxos")
        line = ["sh", "-ec", _READ_ONLY, str(self._cluster.folder), directory]
        inside = [*self._prefix, *words]
        line, inside = (
            [re.sub(r"/etc/epaxos|/var/lib/epaxos|/backups", rf"{self._root}\g<0>", word) for word in each]
            for each in (line, inside)
        )
        return self._cluster.hosts.spawn(host_of(self._name), inside, box=[*box, *line], **channels)

    def run(self, words: list[str], given: str) -> tuple[int, str]:
        """Run a command. The kubelet is slow: it delivers changed files only after one has seen the old ones."""
        if self._noticed == self._cluster.files:
            self.deliver()
        self._noticed = dict(self._cluster.files)
        box = ["nsenter", "--pid", "--target", str(first_process(self.process))]
        process = self._start(box, words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        said = process.communicate(given, timeout=WITHIN_S)[0]
        return process.returncode, said

    def probe(self, kind: str) -> tuple[int, str]:
        request = self.container[f"{kind}Probe"]["httpGet"]
        (port,) = (each["containerPort"] for each in self.container["ports"] if each["name"] == request["port"])
        return self._cluster.hosts.get(host_of(self._name), port, request["path"])

    def stop(self) -> int:
        if self.process.poll() is None:
            os.kill(first_process(self.process), signal.SIGTERM if "args" in self.container else signal.SIGKILL)
        return self.process.wait(WITHIN_S)


class Kubernetes:
    """`folder` is the operator's copy of deploy/kubernetes."""

    def __init__(self, hosts: Hosts, listener) -> None:
        self.hosts, self.folder, self._listener = hosts, hosts.folder, listener
        self.claims = self.folder / "claims"
        self.claims.mkdir()
        self.files: dict[str, dict[str, str]] = {}
        """The Secrets and the ConfigMap."""
        self.specs: dict[str, dict] = {}
        self.pods: dict[str, Pod] = {}
        (self.folder / "kubectl.py").write_text(_KUBECTL)

    def shell(self, *lines: str) -> str:
        """Return the output of lines of the manual, which must succeed."""
        script = ['kubectl() { python -IS kubectl.py "$@"; }; sleep() { :; }; cd() { :; }', *lines]
        with (self.folder / "said").open("w+") as said:
            process = self.hosts.spawn(OUTSIDE, ["sh", "-ec", "\n".join(script)], stdout=said)
            deadline_s = time.monotonic() + WITHIN_S
            while process.poll() is None:
                assert time.monotonic() < deadline_s
                if select.select([self._listener], [], [], 0.05)[0]:
                    with self._listener.accept()[0] as client, client.makefile() as request:
                        client.sendall(json.dumps(self._kubectl(*json.loads(request.readline()))).encode())
        assert process.returncode == 0, (self.folder / "said").read_text()
        return (self.folder / "said").read_text()

    def start(self, name: str, spec: str = "epaxos") -> Pod:
        self.pods[name] = Pod(self, name, self.specs[spec])
        return self.pods[name]

    def _replicas(self) -> list[str]:
        return [name for name in self.pods if host_of(name) != OUTSIDE]

    def _scale(self, count: int) -> None:
        wanted = [f"epaxos-{at}" for at in range(count)]
        for name in {*self._replicas()} - {*wanted}:
            self.pods.pop(name).stop()
        for name in wanted:
            self.pods.get(name) or self.start(name)

    def _create(self, manifest: dict) -> None:
        kind, name = manifest["kind"], manifest["metadata"]["name"]
        if kind == "PersistentVolumeClaim":
            (self.claims / name).mkdir(exist_ok=True)
        elif spec := pod_of(manifest):
            self.specs[name] = spec
            if kind == "StatefulSet":
                self._scale(manifest["spec"]["replicas"])
            elif kind != "CronJob":
                self.start(name, name)

    def _wait(self, kind: str, name: str, options: list[str]) -> None:
        """All other conditions hold at once: a pod runs as soon as it exists."""
        if kind == "job":
            self.pods[name].process.wait(WITHIN_S)
        elif "condition=Ready" in options and host_of(name) != OUTSIDE:
            until(lambda: self.pods[name].probe("readiness")[0] == 200)

    def _kubectl(self, words: list[str], given: str) -> tuple[int, str]:
        match words:
            case ["create", "configmap", name, *options] | ["create", "secret", "generic", name, *options]:
                paths = [self.folder / options[at + 1] for at, each in enumerate(options) if each == "--from-file"]
                found = {name: {path.name: path.read_text() for path in paths}}
                if "--dry-run=client" in options:
                    return 0, json.dumps(found)
                self.files |= found
            case ["replace", "-f", "-"]:
                assert json.loads(given).keys() <= self.files.keys()
                self.files |= json.loads(given)
            case ["apply" | "create", "-f", *names]:
                for manifest in yaml.safe_load_all("---\n".join((self.folder / at).read_text() for at in names[::2])):
                    self._create(manifest)
            case ["scale", "statefulset", "epaxos", "--replicas", count]:
                self._scale(int(count))
            case ["get", "pods", "-l", "app.kubernetes.io/name=epaxos", "-o", "name"]:
                return 0, "".join(f"pod/{name}\n" for name in self._replicas())
            case ["exec", "-i", name, "--", *command] | ["exec", name, "--", *command]:
                return self.pods[name.removeprefix("pod/")].run(command, given)
            case ["logs", name]:
                return 0, self.pods[name.removeprefix("job/")].log.read_text()
            case ["delete", "pod" | "job", name]:
                self.pods.pop(name).stop()
                if host_of(name) != OUTSIDE:
                    self.start(name)
            case ["delete", "pvc", *names]:
                for claim in self.claims.glob("data-*") if names[0] == "-l" else map(self.claims.joinpath, names):
                    assert claim.name.removeprefix("data-") not in self.pods
                    shutil.rmtree(claim)
            case ["wait", kind, name, *options]:
                self._wait(kind, name, options)
            case _:
                raise AssertionError(f"unknown: {words}")
        return 0, ""


@contextmanager
def open_kubernetes(folder: Path) -> Iterator[Kubernetes]:
    for each in (DEPLOY / "kubernetes").glob("*.*ml"):
        shutil.copy(each, folder)
    names = [host_of(f"epaxos-{at}") for at in range(5)]
    with open_hosts(folder, *names) as hosts, socket_in(hosts.namespace(OUTSIDE)) as listener:
        listener.bind(("127.0.0.1", 6443))
        listener.listen()
        yield Kubernetes(hosts, listener)
