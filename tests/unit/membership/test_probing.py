"""Probes and suspicion: how a member finds out that another one is dead, or was suspected wrongly."""

from dataclasses import replace

from cacheservice.membership import Member, State
from cacheservice.membership.messages import (
    Ack,
    MemberChanged,
    Message,
    Output,
    PeerFailed,
    Ping,
    PingRequest,
    Received,
    Refuted,
    Rumour,
    Send,
    SendFailed,
    Timer,
)
from tests.unit.membership.harness import CONFIG, Harness, begin_probe, refutable_ms, sent


def test_a_ping_is_answered() -> None:
    [ack] = sent(Harness("a").hear("a", Ping(7)), Ack)
    assert (ack.address, ack.to_node, ack.message.body) == ("a:1", "a", Ack(7))


def test_every_member_is_probed_in_turn() -> None:
    harness = Harness("a", "b", "c")
    probed: list[str] = []
    while len(probed) < 6:
        for ping in sent(harness.tick(), Ping):
            probed.append(ping.to_node)
            assert isinstance(ping.message.body, Ping)
            harness.hear(ping.to_node, Ack(ping.message.body.sequence))
    assert len(set(probed[::2])) == 1, "every second probe goes to the next on the circle"
    assert sorted(probed[1::2]) == ["a", "b", "c"]


def test_a_silent_member_is_probed_by_others_then_suspected_then_dead() -> None:
    harness = Harness("a", "b", "c")
    harness.silent = {"a"}
    sequence = begin_probe(harness, "a")
    asked = sent(harness.tick_until(CONFIG.probe_timeout_ms), PingRequest)
    assert {request.to_node for request in asked} == {"b", "c"}
    assert all(request.message.body == PingRequest(sequence, "a", "a:1") for request in asked)
    assert harness.state("a") is State.SUSPECT, "all helpers have said that they get no answer either"
    harness.tick_until(CONFIG.refutable_ms(4) - 1)
    assert harness.state("a") is State.SUSPECT
    outputs = harness.tick_until(CONFIG.gossip_interval_ms)
    assert harness.state("a") is State.DEAD
    assert harness.state("b") is harness.state("c") is State.ALIVE
    [reason] = [output.reason for output in outputs if isinstance(output, MemberChanged)]
    assert reason.startswith("unreachable from b, c, me, and did not refute that within ")


def test_without_the_word_of_a_helper_a_suspect_has_much_longer() -> None:
    harness = Harness("a", "b", "c")
    harness.silent = {"a"}
    harness.helps = False
    begin_probe(harness, "a")
    harness.tick_until(CONFIG.probe_interval_ms)
    assert harness.state("a") is State.SUSPECT
    harness.tick_until((CONFIG.suspicion_max_multiplier - 1) * CONFIG.refutable_ms(4))
    assert harness.state("a") is State.SUSPECT


def test_a_suspect_is_probed_again_and_again_and_told_of_it() -> None:
    harness = Harness(*"abcdefgh")
    harness.silent = {"a"}
    begin_probe(harness, "a")
    harness.tick_until(CONFIG.probe_interval_ms)
    suspect = Member("a", "a:1", State.SUSPECT, epoch=1)
    pings = [ping for ping in sent(harness.tick_until(3_500), Ping) if ping.to_node == "a"]
    assert len(pings) >= 2
    assert all(ping.message.rumours[0].member == suspect for ping in pings)


def test_a_node_that_nobody_answers_doubts_itself() -> None:
    harness = Harness("a", "b", "c")
    harness.silent = {"a", "b", "c"}
    assert harness.core.health == 0
    harness.tick_until(3 * CONFIG.probe_interval_ms)
    assert harness.core.health > 0


def test_an_accused_member_declares_no_death_without_confirmation() -> None:
    harness = Harness("a", "b", "c")
    harness.silent = {"a"}
    harness.helps = False
    longest = CONFIG.suspicion_max_multiplier * CONFIG.refutable_ms(4) + CONFIG.gossip_interval_ms
    begin_probe(harness, "a")
    harness.tick_until(longest - 1_000)
    harness.hear("b", None, harness.core.local.with_state(State.SUSPECT))
    harness.tick_until(2_000)
    assert harness.state("a") is State.SUSPECT
    harness.tick_until(longest)
    assert harness.state("a") is State.DEAD


def test_a_failed_send_starts_indirect_probes_at_once() -> None:
    harness = Harness("a", "b")
    begin_probe(harness, "a")
    [request] = sent(harness.core.handle(SendFailed("a"), harness.now), PingRequest)
    assert request.to_node == "b"


def test_the_word_of_others_shortens_a_suspicion() -> None:
    harness = Harness("a", "b", "c", "d", "e")
    harness.silent = {"a"}
    suspect = Member("a", "a:1", State.SUSPECT, epoch=1)
    [change] = [out for out in hear_rumour(harness, "b", suspect, "b") if isinstance(out, MemberChanged)]
    assert change.reason == "unreachable from b"
    hear_rumour(harness, "c", suspect, "c", "d", "e")
    harness.tick_until(refutable_ms(6))
    assert harness.state("a") is State.DEAD


def test_no_member_is_declared_dead_on_a_rumour_alone() -> None:
    harness = Harness("a", "b", "c", "d", "e")
    harness.silent = {"a"}
    harness.hear("b", None, Member("a", "a:1", State.DEAD, epoch=1))
    assert harness.state("a") is State.SUSPECT
    harness.tick_until(CONFIG.refutable_ms(6) - 1)
    assert harness.state("a") is State.SUSPECT
    harness.tick_until(CONFIG.gossip_interval_ms)
    assert harness.state("a") is State.DEAD


def hear_rumour(harness: Harness, source: str, member: Member, *accusers: str) -> list[Output]:
    message = Message(None, (Rumour(member, frozenset(accusers)),), harness.core.digest)
    sender = Member(source, f"{source}:1", epoch=1)
    return harness.core.handle(Received("test", sender, "me", message), harness.now)


def test_time_that_this_process_did_not_run_counts_against_nobody() -> None:
    harness = Harness("a", "b", "c", "d")
    harness.silent = {"a"}
    hear_rumour(harness, "b", Member("a", "a:1", State.SUSPECT, epoch=1), "b", "c", "d")
    sequence = begin_probe(harness, "b")
    harness.now += 60_000
    outputs = harness.core.handle(Timer(), harness.now)
    assert harness.state("a") is State.SUSPECT
    assert not any(
        request.message.body == PingRequest(sequence, "b", "b:1")
        for request in outputs
        if isinstance(request, Send)
    )
    assert harness.core.health == 1
    harness.tick_until(4 * refutable_ms(5))
    assert harness.state("a") is State.DEAD


def test_an_indirect_answer_clears_the_probe() -> None:
    harness = Harness("a", "b")
    [ping] = sent(harness.core.handle(PeerFailed("a"), harness.now), Ping)
    harness.tick_until(CONFIG.probe_timeout_ms)
    assert isinstance(ping.message.body, Ping)
    harness.hear("b", Ack(ping.message.body.sequence))
    harness.tick_until(CONFIG.probe_interval_ms - CONFIG.probe_timeout_ms - 1)
    assert harness.state("a") is State.ALIVE


def test_a_helper_probes_and_passes_the_answer_on() -> None:
    harness = Harness("a", "b")
    [ping] = sent(harness.hear("a", PingRequest(9, "b", "b:1")), Ping)
    assert ping.address == "b:1"
    assert isinstance(ping.message.body, Ping)
    [ack] = sent(harness.hear("b", Ack(ping.message.body.sequence)), Ack)
    assert (ack.to_node, ack.message.body) == ("a", Ack(9))


def test_suspicion_of_oneself_is_refuted() -> None:
    harness = Harness("a")
    suspected = harness.core.local.with_state(State.SUSPECT)
    outputs = harness.hear("a", Ping(1), suspected)
    assert harness.core.local.state is State.ALIVE
    assert harness.core.local.incarnation == 1
    [ack] = sent(outputs, Ack)
    assert Rumour(harness.core.local) in ack.message.rumours
    assert [out for out in outputs if isinstance(out, Refuted)] == [Refuted("suspect", "a")]
    assert harness.core.health == 1


def test_a_suspect_that_refutes_is_alive_again() -> None:
    harness = Harness("a", "b")
    suspect = Member("a", "a:1", State.SUSPECT, epoch=1)
    harness.hear("b", None, suspect)
    assert harness.state("a") is State.SUSPECT
    harness.hear("b", None, replace(suspect, state=State.ALIVE, incarnation=1))
    assert harness.state("a") is State.ALIVE
    harness.tick_until(10 * refutable_ms(3))
    assert harness.state("a") is State.ALIVE


def test_a_member_wrongly_declared_dead_is_notified() -> None:
    harness = Harness("a", "b")
    harness.silent = {"a"}
    harness.hear("b", None, Member("a", "a:1", State.DEAD, epoch=1))
    harness.tick_until(refutable_ms(3))
    [ack] = sent(harness.hear("a", Ping(1)), Ack)
    assert Rumour(Member("a", "a:1", State.DEAD, epoch=1)) in ack.message.rumours
    harness.hear("a", None, incarnation=1)
    assert harness.state("a") is State.ALIVE
