"""Standalone scripts that run on the lab's hosts. They use the standard library only."""
