"""Detects and handles a store that is new, restored or replaced."""
