"""URLs as Django, SQLAlchemy and Prisma write them."""

import pytest
from psycopg2.extensions import parse_dsn

from cacheservice.tools.follow.mysql.database import connection_parameters
from cacheservice.tools.follow.postgres.database import libpq_url


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("postgis://h/d?conn_max_age=60&currentSchema=shop", {"schema": "shop"}),
        ("postgresql+asyncpg://h/d?ssl=require&prepared_statement_cache_size=0", {"sslmode": "require"}),
        ("postgresql+psycopg://u:a b@h/d?options=-c+jit%3Doff", {"password": "a b", "options": "-c jit=off"}),
        ("postgresql+psycopg2:///d?host=a:1&host=b:2", {"host": "a,b", "port": "1,2"}),
        ("postgresql://h/d?schema=shop&connection_limit=5&pgbouncer=true", {"schema": "shop", "dbname": "d"}),
        ("postgresql://h/d?sslaccept=strict&sslcert=/ca", {"sslmode": "verify-full", "sslrootcert": "/ca"}),
        ("host=h dbname=d", {"schema": "public", "host": "h"}),
    ],
)
def test_a_postgres_url_becomes_a_dsn_and_a_schema(url: str, expected: dict[str, str]) -> None:
    translated, schema = libpq_url(url)
    assert expected.items() <= (parse_dsn(translated) | {"schema": schema}).items()


def test_a_mysql_url_becomes_connection_parameters() -> None:
    parameters, schema = connection_parameters(
        "mariadb+x://u:a%40b@h/d?connection_limit=5&sslaccept=strict", 1
    )
    assert (parameters["password"], parameters["port"], schema) == (b"a@b", 3306, "d")
    assert parameters["ssl"].check_hostname
    with pytest.raises(ValueError, match="no other options"):
        connection_parameters("mysql://h/d?ssl-mood=required", 1)
