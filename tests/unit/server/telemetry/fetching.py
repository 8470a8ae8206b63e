"""HTTP requests to a node in this process."""

import asyncio
from http.client import HTTPConnection
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

SECONDS = 20.0


class Answer(NamedTuple):
    status: int
    content_type: str
    text: str


async def fetch(port: int, path: str, method: str = "GET") -> Answer:
    """Asks the server at this port, in another thread."""

    def ask() -> Answer:
        connection = HTTPConnection("127.0.0.1", port, timeout=SECONDS)
        try:
            connection.request(method, path)
            response = connection.getresponse()
            return Answer(response.status, response.headers["content-type"], response.read().decode())
        finally:
            connection.close()

    return await asyncio.to_thread(ask)


class Samples(dict[tuple[str, frozenset[tuple[str, str]]], float]):
    """The values that Prometheus' own parser finds, by name and labels."""

    def __init__(self, text: str) -> None:
        families = list(text_string_to_metric_families(text))
        self.types = {family.name: family.type for family in families}
        for sample in (sample for family in families for sample in family.samples):
            labels = frozenset(sample.labels.items())
            assert (sample.name, labels) not in self, f"{sample} is there twice"
            self[sample.name, labels] = sample.value

    def of(self, name: str, **labels: str) -> float:
        """The sum of the values that have these labels. Labels are given without `cacheservice_`."""
        wanted = {(f"cacheservice_{label}", value) for label, value in labels.items()}
        return sum(value for (each, having), value in self.items() if each == name and wanted <= having)

    @property
    def labels(self) -> dict[str, set[str]]:
        """The names of the labels of each metric; those of histograms without their suffix."""
        names: dict[str, set[str]] = {}
        for name, labels in self:
            metric = name.removesuffix("_bucket").removesuffix("_sum").removesuffix("_count")
            names.setdefault(metric, set()).update(label for label, _ in labels if label != "le")
        return names


async def samples_of(port: int) -> Samples:
    answer = await fetch(port, "/metrics")
    assert answer.status == 200, answer
    return Samples(answer.text)
