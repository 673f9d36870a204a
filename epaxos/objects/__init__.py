"""Replicated Python objects: a state machine whose commands are the calls of a program's methods.

A program declares its class (`replicated`), and calls it through a handle (`proxy`). `caller` proposes each call, and
`machine` applies it. `values` and `encoding/` turn values into bytes, and `releases/` deploys a changed class.
`service/` has requests, tasks and projections.
"""
