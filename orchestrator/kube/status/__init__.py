"""Computes and writes the status of Kubernetes objects, and their events."""
