"""Sanitises untrusted text for storage and display."""

MAX_TEXT_LENGTH = 400
"""The maximum length of a stored error, reason or cause, in characters."""


def printable(text: str, limit: int = MAX_TEXT_LENGTH) -> str:
    """Reduce the text to one printable line of at most `limit` characters, ending in "..." if truncated."""
    if len(text) <= limit and text.isprintable():
        return text
    line = " ".join("".join(c if c.isprintable() else " " for c in text[: 2 * limit]).split())
    return line if len(line) <= limit and len(text) <= 2 * limit else f"{line[: limit - 3]}..."
