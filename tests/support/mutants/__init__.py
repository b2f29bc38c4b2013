"""Mutation testing of the safety code: `make mutants`."""
