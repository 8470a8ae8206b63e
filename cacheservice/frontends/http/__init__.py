"""The HTTP front end: Prometheus metrics, health probes and the status page."""
