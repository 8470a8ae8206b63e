"""The example that `make demo-feed` runs, with a service in each language."""

import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from threading import Event

import pytest

from cacheservice.testing import ProcessCluster, wait_until
from clients.examples.feed_services import demo
from tests.documents import environment
from tests.e2e import ts_package
from tests.e2e.go_program import BUILD_SECONDS, GO_SETTINGS
from tests.e2e.processes import settled, wait_settled

pytestmark = [pytest.mark.java, pytest.mark.timeout(2 * BUILD_SECONDS)]

AUTHORS = "ada", "bob", "cyd", "eve"
FEED_LENGTH = 10_000
PAGE = 50
POSTS_PER_STEP = 50


@pytest.fixture(autouse=True)
def _built() -> None:
    ts_package.build()


def test_the_demo_refuses_a_repeat_counts_posts_and_serves_no_spam() -> None:
    variables = environment() | GO_SETTINGS | {"TIMEOUT_SECONDS": "30"}
    command = [sys.executable, demo.__file__]
    printed = subprocess.check_output(command, env=variables, input="\n", text=True)
    first = {"id": 1, "author": "ada", "text": "Hello"}
    spam = {"id": 2, "author": "eve", "text": "Buy now!"}
    last = {"id": 3, "author": "ada", "text": "Four languages, one cache"}
    assert printed.splitlines()[:7] == [
        f"Go writes: 201 {first}",
        "Go writes: 409 this repeats the author's last post",
        f"Go writes: 201 {spam}",
        f"Go writes: 201 {last}",
        "Python has invalidated post 2.",
        "Java has counted: [['ada', 2], ['eve', 1]]",
        f"Node.js serves: {[last, first]}",
    ]


def is_spam(post: dict) -> bool:
    return post["text"].startswith("Buy now")


class Checker:
    """Uses the services, and compares each response with what was acknowledged before its request."""

    def __init__(self, services: dict[str, demo.Service]) -> None:
        self.services = services
        self.stop = Event()
        self.sent: Counter[str] = Counter()
        self.posts: dict[int, dict] = {}
        self.served: dict[int, dict] = {}
        self.reads = 0

    def printed(self, service: str, start: str) -> list[str]:
        return [line for line in self.services[service].lines() if line.startswith(start)]

    def invalidated(self) -> set[int]:
        return {int(line.split()[1]) for line in self.printed("moderator", "invalidated")}

    def write(self, author: str) -> None:
        """Sends each post twice at once, so that only the lock keeps it from being doubled."""
        request = self.services["writer"].request
        with ThreadPoolExecutor(2) as clicks:
            for number in count():
                if self.stop.is_set():
                    return
                form = {"author": author, "text": f"{'Hello' if number % 5 else 'Buy now'} {number}"}
                self.sent[author] += 1
                both = [clicks.submit(request, "/posts", **form) for _ in range(2)]
                (status, post), repeat = sorted((each.result() for each in both), key=lambda pair: pair[0])
                assert (status, repeat) == (201, (409, "this repeats the author's last post")), post
                assert post == form | {"id": post["id"]}
                assert self.posts.setdefault(post["id"], post) is post, "two posts have one id"

    def read(self) -> None:
        scores: dict[str, int] = {}
        while not self.stop.is_set():
            self.check_feed(PAGE)
            earlier, scores = scores, dict(self.get("/leaderboard"))
            assert all(earlier.get(name, 0) <= scores.get(name, 0) <= self.sent[name] for name in AUTHORS)

    def get(self, path: str) -> list:
        status, body = self.services["server"].request(path)
        assert status == 200, body
        self.reads += 1
        return body

    def check_feed(self, length: int) -> list[dict]:
        written, invalidated = self.posts.copy(), self.invalidated()
        page = self.get(f"/feed?count={length}")
        ids = [post["id"] for post in page]
        assert ids == sorted(set(ids), reverse=True), "a post is doubled or out of order"
        assert not invalidated.intersection(ids), "a post is served after its invalidation"
        oldest = min(ids, default=0)
        due = {number for number, post in written.items() if number >= oldest and not is_spam(post)}
        assert due <= set(ids), "a post is lost"
        assert all(self.served.setdefault(post["id"], post) == post for post in page)
        return page

    def check_at_rest(self) -> None:
        assert sorted(self.posts) == list(range(1, self.sent.total() + 1))
        newest = [self.posts[number] for number in sorted(self.posts, reverse=True)[:FEED_LENGTH]]
        spam = {number for number, post in self.posts.items() if is_spam(post)}
        wait_until(lambda: self.invalidated() >= spam, "all spam is invalidated")
        assert self.invalidated() == spam
        assert self.check_feed(FEED_LENGTH) == [post for post in newest if not is_spam(post)]
        assert self.served.items() <= self.posts.items()
        wait_until(lambda: sum(dict(self.get("/leaderboard")).values()) >= len(self.posts), "all posts count")
        assert dict(self.get("/leaderboard")) == self.sent


@pytest.mark.soak
def test_no_value_is_wrong_and_no_call_fails_through_a_roll_and_five_kills(
    tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    """Nodes and clients have their default timeouts. A failed call is a status 503, or ends its service."""
    with (
        settled(ProcessCluster(3, folder=tmp_path)) as cluster,
        demo.running(cluster.addresses, tmp_path) as services,
        ThreadPoolExecutor(len(AUTHORS) + 1) as pool,
    ):
        checker = Checker(services)
        users = [pool.submit(checker.read), *(pool.submit(checker.write, author) for author in AUTHORS)]

        def go_on() -> None:
            goal = len(checker.posts) + POSTS_PER_STEP
            wait_until(lambda: len(checker.posts) >= goal or any(each.done() for each in users), "more posts")
            for user in users:
                if user.done():
                    user.result()
            assert all(service.lines() for service in services.values())

        try:
            go_on()
            for node in cluster.nodes:
                node.restart()
                wait_settled(cluster.nodes)
                go_on()
            for node in (cluster.nodes * 2)[:5]:
                node.kill()
                go_on()
                node.restart()
                wait_settled(cluster.nodes)
                go_on()
        finally:
            checker.stop.set()
        for user in users:
            user.result()
        checker.check_at_rest()
        record_property("posts, each sent twice", len(checker.posts))
        record_property("invalidated posts", len(checker.invalidated()))
        record_property("checked reads", checker.reads)
        record_property("gaps", len(checker.printed("moderator", "missed")))
        record_property("publishes of unknown outcome", len(checker.printed("writer", "unknown")))
