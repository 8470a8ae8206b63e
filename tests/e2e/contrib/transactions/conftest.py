from contextlib import ExitStack
from functools import cache

import pytest

from cacheservice.testing.mysql import Mysql
from tests.e2e.follow.conftest import require_mysql


@pytest.fixture(scope="package")
def mysql(tmp_path_factory):
    """Returns the URL and the log of statements of a kind of server, which starts on the first call."""
    with ExitStack() as servers:

        @cache
        def start(kind):
            require_mysql(kind)
            log = tmp_path_factory.mktemp(kind) / "statements"
            return servers.enter_context(Mysql(kind, general_log=1, general_log_file=log)).url, log

        yield start


@pytest.fixture
def database(request, tmp_path):
    """The URL of the database that the parameter names, and the file in which it logs statements."""
    match request.param:
        case "sqlite":
            return f"sqlite:///{tmp_path}/db", ""
        case "postgresql":
            server = request.getfixturevalue("postgres")
            return server.url, server.log
        case kind:
            return request.getfixturevalue("mysql")(kind)
