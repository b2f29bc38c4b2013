"""A client for the control socket of BIRD 2 and 3, and rendering and applying of its configuration.

Reading order: `replies` (reply codes), `protocol` (parser, no I/O), `client` (socket and timeouts), `commands` (typed
commands), `render` (configuration text), `apply` (write, load, read back).
"""
