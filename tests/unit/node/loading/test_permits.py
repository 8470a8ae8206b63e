"""A ledger and its borrowers, with messages that are lost, repeated and reordered."""

from hypothesis import given
from hypothesis import strategies as st

from cacheservice.node.loading.messages import Demand, Loan, Report
from cacheservice.node.loading.permits import Borrower, Ledger

NAMES = "abc"
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["want", "want", "end", "report", "call", "deliver", "deliver", "term", "settle"]),
        st.sampled_from(NAMES),
        st.integers(0, 50),
    ),
    max_size=80,
)


class Model:
    def __init__(self, limit: int) -> None:
        self.limit, self.now = limit, 0.0
        self.borrowers = {name: Borrower() for name in NAMES}
        self.running, self.need = dict.fromkeys(NAMES, 0), dict.fromkeys(NAMES, 0)
        self.begin_term()

    def begin_term(self) -> None:
        self.ledger = Ledger(self.limit, dict.fromkeys(NAMES, 1.0))
        self.sent: list[tuple[str, Report | Loan]] = []
        for borrower in self.borrowers.values():
            borrower.term_began()

    def demand(self, name: str) -> Demand:
        return Demand(self.running[name], self.need[name])

    def report(self, name: str) -> Report:
        return self.borrowers[name].report(self.demand(name))

    def deliver(self, name: str, message: Report | Loan) -> None:
        if isinstance(message, Report):
            self.ledger.receive(name, message, self.now)
        else:
            self.borrowers[name].accept(message, self.running[name])
        self.begin_loads(name)

    def begin_loads(self, name: str) -> None:
        while self.need[name] and self.borrowers[name].spare(self.running[name]):
            self.borrowers[name].take()
            self.running[name] += 1
            self.need[name] -= 1
        assert sum(self.running.values()) <= self.limit

    def settle(self) -> None:
        """Sends only the messages that are due, and loses none, until there are no more."""
        for name in NAMES:  # A node repeats a report that has not been answered.
            self.deliver(name, self.report(name))
            self.deliver(name, self.ledger.loan(name))
        for _ in range(100):
            due = self.ledger.to_call()
            news = [name for name in NAMES if self.borrowers[name].has_news(self.demand(name))]
            if not (due or news):
                return
            for name in due:
                self.deliver(name, self.ledger.loan(name))
                self.deliver(name, self.report(name))
            for name in news:
                self.deliver(name, self.report(name))
                self.deliver(name, self.ledger.loan(name))
        raise AssertionError("the messages do not end")


@given(st.integers(1, 12), STEPS)
def test_the_limit_is_never_exceeded_and_no_permit_is_lost(
    limit: int, steps: list[tuple[str, str, int]]
) -> None:
    model = Model(limit)
    for step, name, number in [*steps, ("settle", "a", 0)]:
        model.now += number / 100
        if step == "want":
            model.need[name] += 1 + number % 4
        elif step == "end":
            for _ in range(min(model.running[name], 1 + number % 4)):
                model.running[name] -= 1
                model.borrowers[name].put_back(model.running[name], model.need[name])
        elif step == "report":
            model.sent.append((name, model.report(name)))
        elif step == "call":
            model.sent.append((name, model.ledger.loan(name)))
        elif step == "deliver" and model.sent:
            model.deliver(*model.sent[number % len(model.sent)])
        elif step == "term":
            model.begin_term()
        elif step == "settle":
            model.settle()
            assert sum(model.running.values()) == limit or not any(model.need.values())
        model.begin_loads(name)
