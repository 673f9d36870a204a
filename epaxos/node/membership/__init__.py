"""A running replica's membership: its role, the settings that it shares, and the changes that operators ask for."""
