"""Maps a setting's name to its command-line flag and environment variable.

Separate from server/config.py, so that commands other than `serve` need not import pydantic.
"""

ENV_PREFIX = "CACHESERVICE_"


def flag_of(name: str) -> str:
    """Name of the setting's command-line flag."""
    return f"--{name.replace('_', '-')}"


def variable_of(name: str) -> str:
    """Name of the setting's environment variable."""
    return f"{ENV_PREFIX}{name.upper()}"
