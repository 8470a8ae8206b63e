"""Runs random concurrent requests against a database and a node, and finds the shortest that go wrong.

    python -m tests.e2e.contrib.transactions.random_requests django|sqlalchemy NODE URL LOG FIRST_SEED COUNT

A seed decides a program and the order of its steps (programs.py). `Run` performs them, and judges all that
the cache serves. A process without cacheservice then repeats the application's calls of its framework
(application.py), and the database must get the same statements from both (statements.py).
"""
