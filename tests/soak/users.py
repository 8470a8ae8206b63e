"""The users of the applications. Each remembers what it was told, and complains if it later sees otherwise.

A user does one thing at a time, so no race of the application's own can explain a stale page or price.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPResponse
from itertools import count
from random import Random

import grpc

from cacheservice.driver.v1.driver_pb2 import BatchSetRequest, DeleteRequest, GetRequest, SetRequest
from cacheservice.testing import wait_until
from cacheservice.v1.cache_pb2 import GET_OUTCOME_HIT
from tests.documents import ROOT
from tests.soak.applications import Applications
from tests.soak.release import NAME, NAMESPACE, WAIT_SECONDS, Release
from tests.stubs import cache_stub

MIN_PAUSE_SECONDS, MAX_PAUSE_SECONDS = 0.15, 1.0
"""Between two actions of a user. It is longer after slow ones, so that a busy machine still gets through."""


class Wrong(Exception):
    """Something stale or lost, which nothing excuses."""


class Failed(Exception):
    """An error page."""


class User(ABC):
    """Acts in a thread of its own. `counts` has what went well."""

    def __init__(self, site: Applications, complain: Callable[[str], None]) -> None:
        self.counts: Counter[str] = Counter()
        self.expects_errors = False
        """Set from a crash until the cluster says that it has recovered."""
        self.lock = threading.RLock()
        """Whoever holds it keeps the user from acting."""
        self._site, self._complain = site, complain
        self._random = Random(type(self).__name__)
        self._streak = 0

    @abstractmethod
    def act(self) -> None:
        """Does one thing. Raises Wrong, or the error that the user sees."""

    @abstractmethod
    def review(self) -> None:
        """Looks at everything that the user remembers, and raises like `act`."""

    @contextmanager
    def acting(self) -> Iterator[None]:
        done = threading.Event()

        def run() -> None:
            took = 0.0
            while not done.wait(min(max(MIN_PAUSE_SECONDS, 10 * took), MAX_PAUSE_SECONDS)):
                began = time.monotonic()
                self.attempt(self.act)
                took = time.monotonic() - began

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def attempt(self, action: Callable[[], None]) -> None:
        with self.lock:
            streak, self._streak = self._streak, 0
            try:
                action()
                self._streak = streak + 1
            except Exception as error:
                if self.expects_errors and not isinstance(error, Wrong):
                    self.counts["errors in crashes"] += 1
                else:
                    self._complain(f"{type(self).__name__}: {type(error).__name__}: {error}")

    def wait_served(self, actions: int) -> None:
        """Waits for so many further actions in a row that succeed."""
        with self.lock:
            self._streak = 0
        wait_until(lambda: self._streak >= actions, f"{type(self).__name__} is served", WAIT_SECONDS)

    def _request(self, method: str, path: str, cookie: str = "") -> tuple[HTTPResponse, str]:
        response, body = self._site.request(method, path, cookie)
        if response.status not in (200, 410):
            raise Failed(f"status {response.status} for {path}")
        return response, body


class Reader(User):
    """Reads Wagtail's pages, and sometimes publishes one."""

    PAGES = ("news", "offers", "jobs", "about")

    def __init__(self, site: Applications, complain: Callable[[str], None]) -> None:
        super().__init__(site, complain)
        self._titles: dict[str, str] = {}
        self._editions = count()

    def act(self) -> None:
        slug = self._random.choice(self.PAGES)
        if slug in self._titles and self._random.random() > 0.05:
            self._read(slug)
            return
        self._titles.pop(slug, None)
        title = f"edition-{next(self._editions)}"
        self._request("POST", f"/publish/{slug}/{title}")
        self._titles[slug] = title
        self.counts["pages published"] += 1

    def review(self) -> None:
        for slug in self._titles:
            self._read(slug)

    def wait_served(self, actions: int) -> None:
        """The backend hides errors, so this also waits for a page from the cache."""
        hits = self.counts["page hits"]
        super().wait_served(actions)
        wait_until(lambda: self.counts["page hits"] > hits, "pages come from the cache", WAIT_SECONDS)

    def _read(self, slug: str) -> None:
        response, body = self._request("GET", f"/{slug}/")
        if f"<title>{self._titles[slug]}</title>" not in body:
            raise Wrong(f"stale page: {slug} has {self._titles[slug]}, but shows {body[:60]!r}")
        self.counts["page hits" if response.getheader("X-Wagtail-Cache") == "hit" else "page misses"] += 1


class Customer(User):
    """Keeps baskets in sessions, and places orders, each of which is a job.

    Some jobs go to a queue that the worker takes only in `collect`, so that they wait through the whole week.
    """

    SESSIONS = 12
    MAX_LOSSES_IN_CRASH = 2
    """The worker may lose its connection to the crashed pod, and then its subscription."""

    def __init__(self, site: Applications, complain: Callable[[str], None]) -> None:
        super().__init__(site, complain)
        self._baskets: dict[str, set[str]] = {}
        """By cookie, what the basket may hold: more than one item after a request has failed."""
        self._logged_out = ""
        self._numbers = count()
        self._orders: dict[int, str] = {}
        """The queue of each order since the last `collect`."""
        self._at_risk: set[int] = set()
        self._allowed_losses = 0
        """How many of the orders at risk may be lost."""

    def act(self) -> None:
        if len(self._baskets) < self.SESSIONS:
            item = next(self._numbers)
            response, _ = self._request("POST", f"/basket/{item}")
            self._baskets[response.headers["Set-Cookie"].partition(";")[0]] = {str(item)}
            return
        # The first third of the sessions stays idle.
        cookie = self._random.choice(list(self._baskets)[self.SESSIONS // 3 :])
        if (draw := self._random.random()) < 0.3:
            self._order("celery" if draw < 0.2 else "weekly")
        elif draw < 0.35:
            del self._baskets[cookie]
            self._request("POST", "/log-out", cookie)
            self._logged_out = cookie
        else:
            self._visit(cookie, str(next(self._numbers)))

    def review(self) -> None:
        for cookie in list(self._baskets):
            self._visit(cookie)
        if self._logged_out and self._request("POST", "/basket", self._logged_out)[0].status != 410:
            raise Wrong("a session is back after its logout")

    def has_no_sessions(self) -> bool:
        return all(self._request("POST", "/basket", cookie)[0].status == 410 for cookie in self._baskets)

    @contextmanager
    def in_crash(self) -> Iterator[None]:
        """Excuses one job for each connection that the worker loses in the block, but no weekly one.

        Celery pops a job before it records it, so with any broker that can cost the one in between. It may
        have been ordered before the crash, and the subscription may be closed seconds after it.
        """
        with self.lock:
            # Jobs run in order, so an older one that is missing was lost before.
            latest = max(self._prompt_orders() & self._site.shipped(), default=-1)
        losses = self._site.broker_losses()
        yield
        with self.lock:
            self._at_risk |= {each for each in self._prompt_orders() if each > latest}
            self._allowed_losses += min(self._site.broker_losses() - losses, self.MAX_LOSSES_IN_CRASH)

    def _prompt_orders(self) -> set[int]:
        return {each for each, queue in self._orders.items() if queue == "celery"}

    def collect(self) -> None:
        """Lets the worker take the weekly queue, and waits until all jobs so far have run."""
        with self.lock:
            orders, at_risk, allowed = self._orders, self._at_risk, self._allowed_losses
            self._orders, self._at_risk, self._allowed_losses = {}, set(), 0

        def missing() -> set[int]:
            return orders.keys() - self._site.shipped()

        def have_run() -> bool:
            self._site.revive()
            return len(left := missing()) <= allowed and left <= at_risk

        self._control("add_consumer")
        try:
            wait_until(have_run, "all jobs have run", WAIT_SECONDS)
        except TimeoutError:
            lost = {each: orders[each] for each in sorted(missing())}
            self._complain(f"lost jobs: {lost}; the crash excuses {allowed} of {sorted(at_risk)}")
        self._control("cancel_consumer")
        left = missing()
        self.counts += Counter(
            {"jobs run": len(orders) - len(left), "jobs lost by Celery": len(left & at_risk)}
        )

    def _control(self, command: str) -> None:
        def has_replied() -> bool:
            self._site.revive()
            return self._site.request("POST", f"/control/{command}/weekly")[0].status == 200

        wait_until(has_replied, f"the worker replies to {command}", WAIT_SECONDS)

    def _order(self, queue: str) -> None:
        number = next(self._numbers)
        self._request("POST", f"/order/{queue}/{number}")
        self._orders[number] = queue

    def _visit(self, cookie: str, item: str = "") -> None:
        expected = self._baskets[cookie]
        if item:
            self._baskets[cookie] = {*expected, item}
        response, found = self._request("POST", f"/basket/{item}".rstrip("/"), cookie)
        if response.status == 410:
            del self._baskets[cookie]
            raise Wrong("lost session")
        self._baskets[cookie] = {item or found}
        if found not in expected:
            raise Wrong(f"stale session: the basket has {found}, not {' or '.join(expected)}")
        self.counts["sessions found"] += 1


class Catalog(User):
    """A service with plain gRPC stubs, set up as in docs/guides/other-languages.md.

    It caches prices, and writes images that nobody reads, which keep the cache full.
    """

    PRODUCTS = 30
    IMAGE_BYTES = (1_000, 32_000)

    def __init__(
        self, site: Applications, complain: Callable[[str], None], stack: ExitStack, release: Release
    ) -> None:
        super().__init__(site, complain)
        self._release = release
        self._numbers = count()
        self._prices = {f"price:{next(self._numbers)}": 0 for _ in range(self.PRODUCTS)}
        """The database."""
        self._tolerated: dict[str, int] = {}
        """Old prices that a gradual flush has yet to remove."""
        self.connect()
        stack.callback(lambda: self._channel.close())

    def connect(self) -> None:
        """Opens a channel with the current certificate, which grpcio reads only once."""
        options = {
            "grpc.service_config": (ROOT / "clients/service-config-no-hedging.json").read_text(),
            "grpc.service_config_disable_resolution": 1,
            "grpc.ssl_target_name_override": self._release.server_name,
            # Pods are replaced faster here than the default of 30 seconds would notice.
            "grpc.dns_min_time_between_resolutions_ms": 500,
        }
        pems = [
            (self._release.client_secret / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")
        ]
        target = f"dns://{self._release.ip}:53/{NAME}-headless.{NAMESPACE}.svc.cluster.local:7700"
        self._channel = grpc.secure_channel(
            target, grpc.ssl_channel_credentials(*pems), list(options.items())
        )
        self._stub = cache_stub(self._channel)

    def reconnect(self) -> None:
        with self.lock:
            self._channel.close()
            self.connect()

    def act(self) -> None:
        key, *others = self._random.sample(list(self._prices), 4)
        for other in others:
            self._read(other)
        price = self._prices[key] = self._prices[key] + 1
        with self._writing(key):
            if self._random.random() < 0.5:
                self._stub.Delete(DeleteRequest(key=key), timeout=WAIT_SECONDS)
            else:
                self._stub.Set(SetRequest(key=key, value=b"%d" % price), timeout=WAIT_SECONDS)
        self._tolerated.pop(key, None)
        self.add_images(1)

    def review(self) -> None:
        for key in list(self._prices):
            self._read(key)

    def add_images(self, number: int) -> None:
        sizes = [self._random.randint(*self.IMAGE_BYTES) for _ in range(number)]
        images = [SetRequest(key=f"image:{next(self._numbers)}", value=bytes(size)) for size in sizes]
        results = self._stub.BatchSet(BatchSetRequest(requests=images), timeout=WAIT_SECONDS).results
        if failed := [each for each in results if not each.HasField("response")]:
            raise Failed(f"BatchSet: {failed[0]}")

    @contextmanager
    def new_price_list(self) -> Iterator[None]:
        """Changes all prices in the database alone. The old ones may be served until the block ends."""
        with self.lock:
            self._tolerated = self._prices
            self._prices = {key: price + 1 for key, price in self._prices.items()}
        yield
        with self.lock:
            self._tolerated = {}

    def _read(self, key: str) -> None:
        found, price = self._stub.Get(GetRequest(key=key), timeout=WAIT_SECONDS), self._prices[key]
        if found.outcome != GET_OUTCOME_HIT:
            self.counts["price misses"] += 1
            with self._writing(key):
                self._stub.Set(SetRequest(key=key, value=b"%d" % price), timeout=WAIT_SECONDS)
        elif int(found.value) in (price, self._tolerated.get(key)):
            self.counts["price hits"] += 1
        else:
            raise Wrong(f"stale price: {key} is {price}, but the cache has {int(found.value)}")

    @contextmanager
    def _writing(self, key: str) -> Iterator[None]:
        """Replaces the product if the write fails: a stub's write may then take effect at any later time."""
        try:
            yield
        except grpc.RpcError:
            del self._prices[key]
            self._prices[f"price:{next(self._numbers)}"] = 0
            raise
