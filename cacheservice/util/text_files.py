"""Turns the bytes of a file that a person has saved into text."""

from typing import Final

ENCODING: Final = "utf-8-sig"
"""UTF-8, with or without the byte order mark that Windows programs write."""


class NotText(ValueError):
    """A file is not UTF-8 text. The message does not name the file, and quotes nothing from it."""

    def __init__(self) -> None:
        super().__init__("the file is not UTF-8 text: save it as UTF-8, or unpack it if it is compressed")


def decode_text(content: bytes) -> str:
    """Returns the text of a file, with its line ends as they are. Raises NotText."""
    try:
        text = content.decode(ENCODING)
    except UnicodeDecodeError:
        raise NotText from None
    if "\0" in text:  # Valid in UTF-8, but in no text.
        raise NotText
    return text
