"""Which errors a web server answers with status 503."""

from cacheservice.client.loading.single_flight import RETRY_AFTER_OF_COPY
from cacheservice.errors import LoadFailed


def retry_after(error: BaseException | None) -> int:
    """Returns the seconds for Retry-After if the error is a refused load, or a group of only such; else 0."""
    if isinstance(error, BaseExceptionGroup):
        seconds = [retry_after(member) for member in error.exceptions]
        return max(seconds) if all(seconds) else 0
    return error.retry_after if isinstance(error, LoadFailed) else getattr(error, RETRY_AFTER_OF_COPY, 0)
