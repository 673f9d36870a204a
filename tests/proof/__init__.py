"""The machine-checked proof of the commit and recovery rules of EPaxos. docs/explanation/proof.md says what it covers.

`python -m tests.proof` checks the proof. It needs Z3.

- `spec/`: the specification, its theorems and its inductive invariant. Begin reading there.
- `logic`: translates the specification into proof obligations.
- `interpreter`: runs the specification as Python, on one cluster.
- `traces` and `examples`: runs of the specification that are written by hand.
- `checks`, `sizes` and `encoding`: the proof, and the checks that it is not empty.

`test_replay.py` tests that the code does only what the specification allows. It needs no solver.

- `runs`: the scenario files and random walks.
- `recorder` and `events`: what the code did in one run.
- `replay`: the same steps as actions of the specification.
- `mutants`: the bugs that the replay must notice, and the reasons why it cannot notice the others.
"""
