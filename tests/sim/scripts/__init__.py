"""Scripted state machine scenarios, compared with golden output."""
