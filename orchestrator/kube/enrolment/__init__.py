"""Issues certificates to gateway pods."""
