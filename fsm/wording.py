"""Sanitises untrusted text for storage and display."""

TEXT = 400
"""The maximum length of a stored error, reason or cause, in characters."""


def shown(text: str, most: int = TEXT) -> str:
    """Reduce the text to one printable line of at most `most` characters, ending in "..." if truncated."""
    if len(text) <= most and text.isprintable():
        return text
    line = " ".join("".join(c if c.isprintable() else " " for c in text[: 2 * most]).split())
    return line if len(line) <= most and len(text) <= 2 * most else f"{line[: most - 3]}..."
