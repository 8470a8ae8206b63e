"""Finds environment variables that look like settings but are none, so that a misspelt one is not ignored."""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import get_close_matches

from cacheservice.server.config import Settings
from cacheservice.setting_names import ENV_PREFIX

_OF_COMMANDS = ("TARGET", "TLS_TOKEN")
"""What the commands that call a cluster read besides the settings for TLS that nodes have."""
_SIMILARITY = 0.75
_OF_SERVICES = re.compile(
    r"(?:\w+_)?(?:SERVICE_HOST|SERVICE_PORT(?:_\w+)?|PORT_\d+_(?:TCP|UDP|SCTP)(?:_(?:PROTO|PORT|ADDR))?)=.*"
    r"|(?:\w+_)?PORT=\w+://.*"
)
"""Variables that Kubernetes adds for a Service called cacheservice, or cacheservice-NAME."""


def unknown_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables with the settings' prefix that are no settings, each with the name that was
    probably meant; "" if none is similar."""
    known = [name.upper() for name in Settings.model_fields]
    found: dict[str, str] = {}
    for variable, value in environment.items():
        prefix, name = variable[: len(ENV_PREFIX)].upper(), variable[len(ENV_PREFIX) :].upper()
        if prefix != ENV_PREFIX or name in (*known, *_OF_COMMANDS):
            continue
        if _OF_SERVICES.fullmatch(f"{name}={value}"):
            continue
        similar = get_close_matches(name, known, 1, _SIMILARITY)
        found[variable] = f"{ENV_PREFIX}{similar[0]}" if similar else ""
    return found
