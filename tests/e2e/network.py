"""Hosts of its own for each node: network namespaces on one switch, and packets that get lost on the way.

Needs root, iproute2 and nftables. The addresses are those of the test alone.
"""

import itertools
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterable
from pathlib import Path

import pytest

from cacheservice.testing import NodeProcess, wait_until
from cacheservice.util.address import join_address
from tests.e2e.processes import wait_settled

# Workers of this and other test runs work at the same time, and each needs addresses of its own.
_NET = f"10.{192 + (os.getpid() >> 8) % 64}.{os.getpid() % 256}."
_NET_6 = f"fd00::{os.getpid() >> 16:x}:{os.getpid() & 0xFFFF:x}:"
PORT = 7700
OBSERVER = 254
"""The number of this process among the hosts."""
_numbers = itertools.count()


def address_of(host: int) -> str:
    """Returns the address that a host has in any IPv4 network of this process."""
    return join_address(f"{_NET}{host}", PORT)


def require_privileges() -> None:
    """Skips the test where namespaces cannot be made, but never in CI."""
    missing = [tool for tool in ("ip", "nft") if shutil.which(tool) is None]
    probe = f"cs{os.getpid()}-probe"
    if not missing and subprocess.run(["ip", "netns", "add", probe], check=False).returncode == 0:
        subprocess.run(["ip", "netns", "del", probe], check=True)
        return
    why = f"needs {' and '.join(missing) or 'the right to make network namespaces'}"
    if "CI" in os.environ:
        pytest.fail(why)
    pytest.skip(why)


def remove_leftovers() -> None:
    """Removes the network namespaces left by a test run that was killed."""
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout
    for name, prefix, pid in re.findall(r"^((cs(\d+)n\d+)-\w+)", listed, re.MULTILINE):
        if not Path("/proc", pid).exists():
            subprocess.run(["ip", "link", "del", f"{prefix}h{OBSERVER}"], check=False, capture_output=True)
            found = subprocess.run(["ip", "netns", "pids", name], capture_output=True, text=True, check=False)
            for process in found.stdout.split():
                os.kill(int(process), signal.SIGKILL)
            subprocess.run(["ip", "netns", "del", name], check=False)


class NetworkOfHosts:
    """Hosts 1 to `count`, and this process, which only `cut` can separate from them."""

    def __init__(self, count: int, *, ipv6: bool = False, dual_stack: bool = False) -> None:
        """With `dual_stack` each host has a second address, of the other family, which faults spare."""
        self._net, self._family = (_NET_6, "ip6") if ipv6 else (_NET, "ip")
        self._nets = (_NET, _NET_6) if dual_stack else (self._net,)
        self._prefix = f"cs{os.getpid()}n{next(_numbers)}"
        self._switch = f"{self._prefix}-switch"
        self._hosts = range(1, count + 1)
        remove_leftovers()
        try:
            self._build()
        except BaseException:
            self.close()
            raise

    def _build(self) -> None:
        self._run("ip", "netns", "add", self._switch)
        self._in(self._switch, "ip", "link", "add", "br0", "type", "bridge")
        self._in(self._switch, "ip", "link", "set", "br0", "up")
        for host in self._hosts:
            self._boot(host)
        self._plug_in(OBSERVER, None)

    def _boot(self, host: int) -> None:
        self._run("ip", "netns", "add", self.namespace(host))
        self._plug_in(host, self.namespace(host))
        chains = (
            f"add chain inet faults {hook} {{ type filter hook {hook} priority 0; }}"
            for hook in ("input", "output", "postrouting")
        )
        self._in(self.namespace(host), "nft", "; ".join(["add table inet faults", *chains]))

    def namespace(self, host: int) -> str:
        return f"{self._prefix}-{host}"

    def ip(self, host: int) -> str:
        return f"{self._net}{host}"

    def ips(self, host: int) -> list[str]:
        return [f"{net}{host}" for net in self._nets]

    def address(self, host: int) -> str:
        return join_address(self.ip(host), PORT)

    def part(self, *groups: Iterable[int]) -> None:
        """Partitions the network: drops all packets between the groups.

        The switch cuts all links at once. One by one, the nodes could first exclude one of the larger side.
        """
        family = self._family
        rules = [
            f"add rule bridge faults cuts {family} saddr {self.ip(other)} {family} daddr {self.ip(host)} drop"
            for group in map(set, groups)
            for host in group
            for other in set(self._hosts) - group
        ]
        self._add_switch_rules(*rules)

    def switch_off(self) -> None:
        """Drops all packets, also those of this process. Programs on one host still reach each other."""
        self._add_switch_rules("add rule bridge faults cuts drop")

    def reboot(self, host: int) -> None:
        """Gives the host a new namespace, which has no faults and knows none of the earlier connections."""
        self._in(self._switch, "ip", "link", "del", f"{self._prefix}s{host}")
        self._run("ip", "netns", "del", self.namespace(host))
        self._boot(host)

    def deafen(self, host: int, other: int) -> None:
        """The host no longer gets anything from the other one."""
        self._add_rule(host, f"{self._family} saddr {self.ip(other)} drop")

    def cut(self, host: int, others: Iterable[int]) -> None:
        """Drops all packets between the host and the others, which may include OBSERVER."""
        self._drop_both_ways(host, others)

    def block_calls(self, host: int, others: Iterable[int]) -> None:
        """Keeps the host from calling the others, which can still call it, as a wrong firewall rule does."""
        self._drop_both_ways(host, others, f"tcp sport {PORT}", f"tcp dport {PORT}")

    def reject(self, host: int, others: Iterable[int]) -> None:
        """Like `cut`, but a firewall answers each packet as if its port were closed."""
        ips = ", ".join(map(self.ip, others))
        rules = (
            f"add rule inet faults {hook} {self._family} {end} {{ {ips} }} {rejection}"
            for hook, end in (("input", "saddr"), ("output", "daddr"))
            for rejection in ("tcp flags & rst == 0 reject with tcp reset", "meta l4proto udp reject")
        )
        self._in(self.namespace(host), "nft", "; ".join(rules))

    def lose_large_packets(self, host: int) -> None:
        """Drops the packets of over 1,400 bytes to the host, as a wrong MTU does."""
        self._add_rule(host, "meta length > 1400 drop")

    def lose(self, percent: int) -> None:
        """Drops the given percentage of the packets between hosts."""
        for host in self._hosts:
            among = f"{self._family} saddr {self.ip(1)}-{self.ip(len(self._hosts))}"
            self._add_rule(host, f"{among} numgen random mod 100 < {percent} drop")

    def heal(self, *hosts: int) -> None:
        """Removes the faults of the given hosts, by default of all, and any partition."""
        self._in(self._switch, "nft", "flush ruleset")
        for host in hosts or self._hosts:
            self._in(self.namespace(host), "nft", "flush table inet faults")

    def close(self) -> None:
        # First what leads here: namespaces, and the links in them, go some time after they are deleted.
        subprocess.run(["ip", "link", "del", f"{self._prefix}h{OBSERVER}"], check=False)
        for name in (self._switch, *map(self.namespace, self._hosts)):
            subprocess.run(["ip", "netns", "del", name], check=False)

    def _plug_in(self, host: int, namespace: str | None) -> None:
        """Connects a namespace, or this one, with the switch. The link goes with either of the two."""
        here, there = f"{self._prefix}h{host}", f"{self._prefix}s{host}"
        mac = f"02:00:00:00:00:{host:02x}"  # The other hosts remember it across a reboot.
        peer = ("peer", "name", there, "netns", self._switch)
        self._run("ip", "link", "add", here, "address", mac, "type", "veth", *peer)
        self._in(self._switch, "ip", "link", "set", there, "master", "br0", "up")
        if namespace is not None:
            self._run("ip", "link", "set", here, "netns", namespace)
        for ip in self.ips(host):
            # Without waiting to find out whether another host has it.
            bits, *flags = ("112", "nodad") if ":" in ip else ("24",)
            self._in(namespace, "ip", "address", "add", f"{ip}/{bits}", "dev", here, *flags)
        for link in (here, "lo"):
            self._in(namespace, "ip", "link", "set", link, "up")

    def _drop_both_ways(
        self, host: int, others: Iterable[int], incoming: str = "", outgoing: str = ""
    ) -> None:
        ips = ", ".join(map(self.ip, others))
        rules = (
            f"add rule inet faults input {self._family} saddr {{ {ips} }} {incoming} drop",
            f"add rule inet faults postrouting {self._family} daddr {{ {ips} }} {outgoing} drop",
        )
        self._in(self.namespace(host), "nft", "; ".join(rules))

    def _add_switch_rules(self, *rules: str) -> None:
        chain = "add chain bridge faults cuts { type filter hook forward priority 0; }"
        self._in(self._switch, "nft", "; ".join(["add table bridge faults", chain, *rules]))

    def _add_rule(self, host: int, rule: str) -> None:
        self._in(self.namespace(host), "nft", f"add rule inet faults input {rule}")

    def _in(self, namespace: str | None, *command: str) -> None:
        self._run(*(("ip", "netns", "exec", namespace) if namespace else ()), *command)

    def _run(self, *command: str) -> None:
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=30)
        assert done.returncode == 0, f"{' '.join(command)}: {done.stderr}"


class NodesOnHosts:
    """A node n<number> on each host, all of whom know each other."""

    def __init__(self, folder: Path, count: int, *flags: str) -> None:
        self._flags = flags
        self.network = NetworkOfHosts(count)
        self.nodes: list[NodeProcess] = []
        try:
            for host in range(1, count + 1):
                self.nodes.append(self._start(folder, host))
            self.wait_converged()
        except BaseException:
            self.stop()
            raise

    def views(self) -> list[set[str]]:
        """Returns the ids in each node's ring."""
        return [node.in_ring() for node in self.nodes]

    def wait_converged(self) -> None:
        everybody = {node.node_id for node in self.nodes}
        wait_until(lambda: all(node.alive() == everybody for node in self.nodes), "all see all")
        wait_settled(self.nodes)

    def deaths(self) -> list[str]:
        """Returns the log lines in which a node declares a member dead."""
        lines = (line for node in self.nodes for line in node.log.read_text().splitlines())
        return [line for line in lines if "-> dead" in line]

    def stop(self) -> None:
        for node in self.nodes:
            node.kill()
        self.network.close()

    def _start(self, folder: Path, host: int) -> NodeProcess:
        seeds = ",".join(map(self.network.address, (1, 2)))
        return NodeProcess(
            folder,
            f"n{host}",
            "--seeds",
            seeds,
            *self._flags,
            listen=self.network.address(host),
            prefix=("ip", "netns", "exec", self.network.namespace(host)),
        )
