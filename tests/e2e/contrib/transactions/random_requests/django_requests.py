"""A worker's use of Django's ORM. Each isolation level has an alias."""

import django
from django.conf import settings
from django.db import DatabaseError, connections, models, transaction

from tests.e2e.contrib.transactions.databases import django_database, vendor_of
from tests.e2e.contrib.transactions.random_requests import requests
from tests.e2e.contrib.transactions.random_requests.programs import LEVELS


def configure(url, node):
    global Item
    databases = {level: django_database(url, **options_of(url, level)) for level in LEVELS[vendor_of(url)]}
    backend = {"BACKEND": "cacheservice.contrib.django.CacheServiceCache", "LOCATION": node}
    settings.configure(
        SECRET_KEY="secret",
        INSTALLED_APPS=[__package__],
        DATABASES={"default": {}, **databases},
        CACHES={"default": {**backend, "OPTIONS": {"timeout": 60, "raise_errors": True}}},
    )
    django.setup()

    class Item(models.Model):
        id = models.IntegerField(primary_key=True)
        version = models.IntegerField()

        class Meta:
            db_table = "random_items"


def options_of(url, level):
    options = requests.driver_options(url, level)
    if level != "repeatable read":
        return options
    if vendor_of(url) == "mysql":
        return options | {"isolation_level": level}
    from django.db.backends.postgresql.psycopg_any import IsolationLevel

    return options | {"isolation_level": IsolationLevel.REPEATABLE_READ}


class Requests(requests.Requests):
    Error = DatabaseError

    def __init__(self, setup):
        self._alias, self._blocks = setup.level, []

    def sql(self, statement):
        with connections[self._alias].cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def query(self, row, _how):
        return Item.objects.using(self._alias).get(id=row)

    def write(self, row, version, how):
        if how == "object":
            Item(id=row, version=version).save(using=self._alias)
        elif how == "update":
            Item.objects.using(self._alias).filter(id=row).update(version=version)
        else:
            super().write(row, version, how)

    def begin(self, how):
        self.savepoint()
        super().begin(how)

    def savepoint(self):
        self._blocks.append(transaction.atomic(self._alias))
        self._blocks[-1].__enter__()

    def commit(self):
        self._blocks.pop().__exit__(None, None, None)

    def rollback(self):
        self._blocks.pop().__exit__(RuntimeError, RuntimeError(), None)

    release, undo = commit, rollback

    def close(self):
        """The connection stays, so that what one request leaves on it meets the next."""
