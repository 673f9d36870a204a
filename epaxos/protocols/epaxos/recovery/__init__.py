"""Recovery of an instance whose coordinator is silent: when it starts, its rounds, and its verdicts."""
