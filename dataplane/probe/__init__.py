"""Data path probes: ICMP and TCP through a gateway, service health checks, and cluster LAN reachability."""
