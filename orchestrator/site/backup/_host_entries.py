"""Where a backup keeps the files from outside the configuration directory."""

HOST_FOLDER = ".host"
"""Within FILES, because earlier releases reject any other top-level member."""
