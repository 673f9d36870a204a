"""EVAL: the bridge between the Lua interpreter and the commands."""
