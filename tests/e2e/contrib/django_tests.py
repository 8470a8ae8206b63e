"""Django's own tests of caches, on ours. test_django_suite.py runs this file beside them."""

# mypy: ignore-errors

from __future__ import annotations

from cache import tests as theirs
from django.conf import settings
from django.test import TestCase, override_settings

OURS = settings.CACHES["default"]
OTHER = {**OURS, "OPTIONS": {**OURS["OPTIONS"], "namespace": "other"}}
on_ours = override_settings(CACHES={"default": OURS, "other": {**OTHER, "TIMEOUT": 1}})


@override_settings(CACHES=theirs.caches_setting_for_tests(base=OURS, exclude={"cull", "zero_cull"}))
class BackendTests(theirs.BaseCacheTests, TestCase):
    """What every backend has to pass. Nodes limit the memory, not Django's settings the number of entries."""


@on_ours
class MiddlewareTests(theirs.CacheMiddlewareTest):
    pass


@on_ours
class HeadTests(theirs.CacheHEADTest):
    pass


@on_ours
class UtilsTests(theirs.CacheUtils):
    pass


@on_ours
class TranslationTests(theirs.CacheI18nTest):
    pass


@on_ours
class PrefixedTranslationTests(theirs.PrefixedCacheI18nTest):
    pass


@on_ours
class TemplateResponseTests(theirs.TestWithTemplateResponse):
    pass
