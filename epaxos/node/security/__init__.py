"""TLS, certificates and users."""
