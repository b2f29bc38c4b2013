"""Kubernetes integration: reads custom resources and writes their status. Failover never waits for it."""
