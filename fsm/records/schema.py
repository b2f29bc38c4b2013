"""The schema version shared by all records."""

SCHEMA = 1
