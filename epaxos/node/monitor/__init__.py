"""The HTTP port of a replica, for probes, load balancers and Prometheus."""
