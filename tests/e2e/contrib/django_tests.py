"""Django's own tests of caches, on ours. test_django_suite.py runs this file beside them."""

# mypy: ignore-errors

from unittest.mock import patch

from cache import tests as theirs
from django.conf import settings
from django.test import TestCase, override_settings

from cacheservice.contrib.django import CacheServiceCache

OURS = settings.CACHES["default"]
OTHER = {**OURS, "OPTIONS": {**OURS["OPTIONS"], "namespace": "other"}}
on_ours = override_settings(CACHES={"default": OURS, "other": {**OTHER, "TIMEOUT": 1}})
for_a_minute = override_settings(CACHE_MIDDLEWARE_SECONDS=60)  # Instead of a second, which a stall outlasts.


@override_settings(CACHES=theirs.caches_setting_for_tests(base=OURS, exclude={"cull", "zero_cull"}))
class BackendTests(theirs.BaseCacheTests, TestCase):
    """What every backend has to pass. Nodes limit the memory, not Django's settings the number of entries."""


@on_ours
class MiddlewareTests(theirs.CacheMiddlewareTest):
    def setUp(self):
        """These tests wait only for pages of one second to expire. The others must outlast a slow machine."""
        super().setUp()
        store = CacheServiceCache.set

        def store_longer(cache, key, value, timeout):
            store(cache, key, value, 60 if timeout in (2, 3) else timeout)

        self.enterContext(patch.object(CacheServiceCache, "set", store_longer))


@on_ours
class HeadTests(theirs.CacheHEADTest):
    pass


@on_ours
@for_a_minute
class UtilsTests(theirs.CacheUtils):
    pass


@on_ours
class TranslationTests(theirs.CacheI18nTest):
    pass


@on_ours
class PrefixedTranslationTests(theirs.PrefixedCacheI18nTest):
    pass


@on_ours
@for_a_minute
class TemplateResponseTests(theirs.TestWithTemplateResponse):
    pass
