"""Regions on one machine: a network namespace for each site of a matrix, and links with its round trips.

There are two back ends. **netem* is the kernel's emulation (`tc netem`) on a full mesh of veth pairs. *tun* is a router
in user space, for kernels without netem. Any program can run inside: `epaxos topology exec REGION -- CMD`.
"""

from epaxos.topology.lab.lab import Lab, bring_up, find, tear_down
from epaxos.topology.lab.namespaces import LabError

__all__ = ["Lab", "LabError", "bring_up", "find", "tear_down"]
