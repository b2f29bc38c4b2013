"""Commands for daily operation: moves, drains, manifests and notifications."""
