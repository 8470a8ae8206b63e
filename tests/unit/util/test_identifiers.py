"""Ids are told from the names of namespaces."""

from random import Random
from string import ascii_letters, ascii_lowercase, digits

import pytest

from cacheservice.util.identifiers import looks_like_an_id

NAMES = """product user_v2 @db12 1 i18n tenant42 sales_2027 django.contrib.sessions.cache getUserByIdV2
    ProductRecommendationsV2 productrecommendations2 celery-task-meta api_v2_user_by_id {cart} größe"""
IDS = """ada@example.com ada%40example.com {ada@example.com} 10.0.0.7 +49-30-1234 4711 user-123456
    9f86d081884c7d659a2feaa0c55ad015 123e4567-e89b-12d3-a456-426614174000 sess_kQzXbWmPaLrTyUvN"""


@pytest.mark.parametrize("name", ["", *NAMES.split(), *IDS.split()])
def test_examples(name: str) -> None:
    assert looks_like_an_id(name) is (name in IDS.split())


@pytest.mark.parametrize(
    ("alphabet", "length"),
    [(digits + "abcdef", 24), (digits + ascii_lowercase, 32), (digits + ascii_letters + "-_", 43)],
)
def test_nearly_all_random_tokens_are_ids(alphabet: str, length: int) -> None:
    random = Random(0)
    assert sum(looks_like_an_id("".join(random.choices(alphabet, k=length))) for _ in range(1_000)) >= 990
