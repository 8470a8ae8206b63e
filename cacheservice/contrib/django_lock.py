"""The errors of the locks of Django's backend, in the module that its documentation names."""

from cacheservice.contrib.django.lock import CacheLock, LockError, LockNotOwnedError

__all__ = ["CacheLock", "LockError", "LockNotOwnedError"]
