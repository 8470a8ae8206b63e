"""Which namespaces the metrics and the status page, which ask for no credentials, do not name."""

from cacheservice.server.config import Settings
from cacheservice.util.identifiers import looks_like_an_id


def is_hidden(settings: Settings, namespace: str) -> bool:
    """Whether the namespace may be private, as that of `ada@example.com:cart` is, while keys are hidden."""
    return (
        settings.http_keys == "hidden"
        and namespace not in settings.namespaces
        and looks_like_an_id(namespace)
    )
