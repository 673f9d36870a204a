"""The loads of the simulator: the clients of a run, and the checks of what they observe."""
