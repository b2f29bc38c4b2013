"""Commands that only read: status, history and diagnosis."""
