"""Decompression of LZF, Marc Lehmann's fast compression format, which RDB files use.

Compressed data is a sequence of pieces, each with a control byte:

    000LLLLL                     L + 1 bytes follow as they are
    LLLOOOOO OOOOOOOO            L + 2 bytes from O + 1 bytes back, L being 1 to 6
    111OOOOO LLLLLLLL OOOOOOOO   the same with L + 9
"""


def decompress(data: bytes, size: int) -> bytes:
    """Returns the `size` bytes that were compressed to `data`. Raises ValueError if that is not possible."""
    result = bytearray()
    at = 0
    try:
        while at < len(data) and len(result) <= size:
            control = data[at]
            at += 1
            if control < 0x20:
                result += data[at : at + control + 1]
                at += control + 1
                continue
            length = (control >> 5) + 2
            if length == 9:
                length += data[at]
                at += 1
            back = ((control & 0x1F) << 8 | data[at]) + 1
            at += 1
            start = len(result) - back
            if start < 0:
                raise ValueError("a compressed string refers to data before its start")
            if back >= length:
                result += result[start : start + length]
            else:
                # The copy overlaps itself, and so repeats its beginning.
                result += (result[start:] * (length // back + 1))[:length]
    except IndexError:
        raise ValueError("a compressed string ends too early") from None
    if len(result) != size or at != len(data):
        raise ValueError("a compressed string has the wrong size")
    return bytes(result)
