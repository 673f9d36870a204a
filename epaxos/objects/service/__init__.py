"""What a service needs around its object: requests that run once, tasks and timers, and projections."""
