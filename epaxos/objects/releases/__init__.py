"""What only a replicated object needs for deploys. `machines/in_force.py` has the rule."""
