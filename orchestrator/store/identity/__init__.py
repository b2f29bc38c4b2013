"""Detects and handles a store that is new, restored, replaced or in an older format."""
