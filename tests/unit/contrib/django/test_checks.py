"""The system checks of the Django backend."""

import pytest

from tests.e2e.commands import run

CHECKS = """
import django
from django.conf import settings
from django.core.checks import run_checks
from django.test import override_settings

ours = {"BACKEND": "cacheservice.contrib.django.CacheServiceCache", "LOCATION": "127.0.0.1:1"}
others = {"prefix": {**ours, "KEY_PREFIX": "a"}, "namespace": {**ours, "OPTIONS": {"namespace": "a"}}}
settings.configure(
    CACHES={"default": ours, "sessions": ours, "cluster": {**ours, "LOCATION": "127.0.0.1:2"}, **others},
    SESSION_CACHE_ALIAS="sessions",
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
)
django.setup()
for _ in range(2):  # The first run imports the backend.
    [error] = run_checks()
    assert error.is_serious() and "CACHES['default'] a KEY_PREFIX" in error.hint, error
with override_settings(SESSION_ENGINE="django.contrib.sessions.backends.cached_db"):
    assert not run_checks()
print("done")
"""


@pytest.mark.slow
def test_a_check_fails_if_another_alias_could_clear_the_sessions() -> None:
    done = run(CHECKS)
    assert (done.stdout, done.returncode) == ("done\n", 0), done.stderr
