"""One member, whose events and outputs a test exchanges by hand."""

from dataclasses import replace
from random import Random

from cacheservice.membership import Member, Membership, MembershipConfig, Phase, State
from cacheservice.membership.messages import (
    Ack,
    Message,
    Nack,
    Output,
    PeerFailed,
    Ping,
    PingRequest,
    Received,
    Rumour,
    Send,
    Timer,
)

CONFIG = MembershipConfig(cluster_id="test")
START = 1_000_000


class Harness:
    """A core named "me" that hears what the test tells it."""

    def __init__(
        self, *peers: str, seed: int = 1, phase: Phase = Phase.SERVING, failure_domain: str = ""
    ) -> None:
        self.now = START
        self.silent: set[str] = set()
        """Who does not answer probes."""
        self.helps = True
        """Whether the others answer when asked to probe somebody."""
        self.agrees = True
        """Whether those who are heard have the same view."""
        self.core = Membership(
            Member("me", "me:1", phase=phase, epoch=5, failure_domain=failure_domain),
            CONFIG,
            Random(seed),
            self.now,
        )
        for peer in peers:
            self.hear(peer)

    def hear(self, node_id: str, body: object = None, *rumours: Member, **sender: object) -> list[Output]:
        described = replace(Member(node_id, f"{node_id}:1", epoch=1), **sender)  # type: ignore[arg-type]
        told = tuple(map(Rumour, rumours))
        message = Message(body, told, self.core.digest if self.agrees else 0)  # type: ignore[arg-type]
        return self.core.handle(Received("test", described, "me", message), self.now)

    def tick(self) -> list[Output]:
        """Goes to the next timer."""
        self.now = max(self.now, self.core.next_timer())
        return self.core.handle(Timer(), self.now)

    def tick_until(self, ms: int) -> list[Output]:
        """Everything of the next `ms` milliseconds, with all but the silent answering probes."""
        end = self.now + ms
        outputs: list[Output] = []
        while self.core.next_timer() <= end:
            some = self.tick()
            outputs += some
            for output in some:
                if isinstance(output, Send) and output.to_node not in self.silent:
                    outputs += self.answer(output)
        self.now = end
        return outputs

    def answer(self, send: Send) -> list[Output]:
        known = self.core.get(send.to_node)
        match send.message.body:
            case Ping(sequence) if known is not None:
                return self.hear(send.to_node, Ack(sequence), incarnation=known.incarnation)
            case PingRequest(sequence, node_id, _) if self.helps:
                return self.hear(send.to_node, Nack(sequence) if node_id in self.silent else Ack(sequence))
        return []

    def state(self, node_id: str) -> State:
        return {member.node_id: member.state for member in self.core.members}[node_id]


def sent(outputs: list[Output], kind: type) -> list[Send]:
    return [
        output for output in outputs if isinstance(output, Send) and isinstance(output.message.body, kind)
    ]


def refutable_ms(members: int) -> int:
    """How long a suspect has whose silence is confirmed, and the round in which that is looked at."""
    return CONFIG.refutable_ms(members) + CONFIG.gossip_interval_ms


def begin_probe(harness: Harness, node_id: str) -> int:
    """Has the member probed; the sequence of the probe."""
    [ping] = sent(harness.core.handle(PeerFailed(node_id), harness.now), Ping)
    assert ping.to_node == node_id
    assert isinstance(ping.message.body, Ping)
    return ping.message.body.sequence
