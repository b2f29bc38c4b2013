"""Configuration files: their models, the YAML reader and error messages."""
