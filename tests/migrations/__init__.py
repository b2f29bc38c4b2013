"""Tests of `orchestrator.migrations`."""
