"""A Django site with ATOMIC_REQUESTS, and otherwise the default settings."""

from contextlib import closing

import django
from django.conf import settings
from django.core.cache import caches
from django.core.cache.utils import make_template_fragment_key
from django.core.wsgi import get_wsgi_application
from django.db import connection, models
from django.http import HttpResponse
from django.template import Context, Template
from django.test import RequestFactory
from django.urls import path

from tests.e2e.contrib.transactions.databases import django_database, vendor_of
from tests.e2e.contrib.transactions.shops.waves import PRICE, USERS, Wave

CALLS = ("get_or_set", "template tag")
PAGE = "{% load cache %}{% cache 600 price key using=store %}{{ query }}{% endcache %}"


def view(_request, store, call, write, key, user):
    shop = Shop.current
    users = shop.users.filter(id=user)
    users.get()
    if write == "before":
        users.update(visits=models.F("visits") + 1)
    with Wave.current.cached_call():
        if call == "get_or_set":
            price = caches[store].get_or_set(key, shop.query)
        else:
            price = Template(PAGE).render(Context({"key": key, "store": store, "query": shop.query}))
    if write == "after":
        users.update(visits=models.F("visits") + 1)
    return HttpResponse(str(price))


urlpatterns = [path("<store>/<call>/<write>/<key>/<int:user>", view)]


class Shop:
    current = None

    def __init__(self, node, redis_url, url):
        # Django would replace MySQL's own default, REPEATABLE READ, which is the harder case.
        options = {"isolation_level": None} if vendor_of(url) == "mysql" else {}
        settings.configure(
            SECRET_KEY="secret",
            ALLOWED_HOSTS=["testserver"],
            DEBUG_PROPAGATE_EXCEPTIONS=True,
            ROOT_URLCONF=__name__,
            INSTALLED_APPS=[__package__],
            TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
            DATABASES={"default": {**django_database(url, **options), "ATOMIC_REQUESTS": True}},
            CACHES={
                "default": {
                    "BACKEND": "cacheservice.contrib.django.CacheServiceCache",
                    "LOCATION": node,
                    "OPTIONS": {"timeout": 60},
                },
                "redis": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": redis_url},
            },
        )
        django.setup()

        class User(models.Model):
            visits = models.IntegerField(default=0)

        class Product(models.Model):
            price = models.IntegerField()

        with connection.schema_editor() as editor:
            for model in User, Product:
                editor.execute(f"DROP TABLE IF EXISTS {model._meta.db_table}")
                editor.create_model(model)
        User.objects.bulk_create(User(id=1 + each) for each in range(USERS))
        Product.objects.create(price=PRICE)
        self.users, self._products, self._site = User.objects, Product.objects, get_wsgi_application()
        Shop.current = self

    def query(self):
        Wave.current.query()
        return self._products.get().price

    def request(self, store, call, write, key, user):
        """Django's test client would keep the database's connection open, unlike a server."""
        request = RequestFactory().get(f"/{_alias(store)}/{call}/{write}/{key}/{1 + user}")
        with closing(self._site(request.environ, lambda *_: None)) as response:
            return int(response.content)

    def delete(self, store, call, key):
        stored = key if call == "get_or_set" else make_template_fragment_key("price", [key])
        caches[_alias(store)].delete(stored)


def _alias(store):
    return "redis" if store == "redis" else "default"
