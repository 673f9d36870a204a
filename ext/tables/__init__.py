"""The data structures of the executor (`scc.py`) and of the conflict index (`conflicts.py`).

| file | holds | for |
|---|---|---|
| `touch.py` | the keys of a batch, read in place | both |
| `hash_table.py` | a word for each key hash | both |
| `rows.py` | the highest slots of each key | the conflict index |
| `nodes.py` | the vertices of the graph, and their wait lists | the executor |
| `nodes_by_key.py` | the nodes that share one key | the executor |
| `unexecuted.py` | all nodes, by their keys | the executor |

No file here is an extension by itself. `scc.pyx` and `conflicts.pyx` include them as text, so compiled code has their
names without an import, and two files must not use one name for two things.
"""
