"""Text whose size is bounded in bytes."""


def truncate(text: str, max_bytes: int) -> str:
    """Returns the longest beginning of the text that has at most `max_bytes` in UTF-8. Drops surrogates."""
    return text[:max_bytes].encode(errors="surrogatepass")[:max_bytes].decode(errors="ignore")
