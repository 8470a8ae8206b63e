"""Turns the URL of a test's database into what Django and SQLAlchemy connect with."""

from urllib.parse import urlsplit


def vendor_of(url):
    return urlsplit(url).scheme.replace("postgres", "postgresql")


def django_database(url, **options):
    vendor, parts = vendor_of(url), urlsplit(url)
    if vendor == "mysql":
        import pymysql

        pymysql.install_as_MySQLdb()
    return {
        "ENGINE": f"django.db.backends.{vendor.replace('sqlite', 'sqlite3')}",
        "NAME": parts.path[1:],
        "USER": parts.username,
        "HOST": parts.hostname,
        "PORT": parts.port,
        "OPTIONS": without_tls(url) | options,
    }


def sqlalchemy_engine(url, connect_args=(), **options):
    from sqlalchemy import create_engine

    named = url.replace("postgres:", "postgresql+psycopg2:").replace("mysql:", "mysql+pymysql:")
    return create_engine(named, connect_args=without_tls(url) | dict(connect_args), **options)


def without_tls(url):
    """PyMySQL would load the system's certificates for each connection."""
    return {"ssl_disabled": True} if vendor_of(url) == "mysql" else {}
