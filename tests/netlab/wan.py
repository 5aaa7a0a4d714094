"""A network lab whose links have delay, jitter, loss, limited rates and partitions.

Every host has one TUN device, and a thread of this process forwards the packets between them. The
kernel needs no queueing discipline, and a seed fixes the sequence of losses. The thread forwards
about ten thousand packets a second, which is enough for home links.
"""

import fcntl
import heapq
import itertools
import os
import random
import selectors
import socket
import struct
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from tests.netlab.namespaces import NetworkLab, lab_unavailable_reason, run_ip

TUN_PATH = "/dev/net/tun"
TUNSETIFF = 0x400454CA  # linux/if_tun.h, as are the next two
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
MTU_BYTES = 1500
MAX_PACKET_BYTES = 1 << 16
IPV4_HEADER_BYTES = 20
MAX_PACKETS_PER_READ = 64
MAX_QUEUE_S = 0.5  # a link drops new packets while it has this much to send


@dataclass(frozen=True, slots=True)
class Link:
    """The properties of one direction between two hosts.

    Attributes:
        delay_s: The one-way delay.
        jitter_s: The uniform variation of the delay to either side. Packets stay in order.
        loss: The probability that a packet is lost.
        rate_bytes_per_s: The capacity, or 0 for no limit.
        is_up: Whether any packet passes.
    """

    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    rate_bytes_per_s: float = 0.0
    is_up: bool = True


@dataclass
class Traffic:
    """Counts what one link did with its packets."""

    num_carried: int = 0
    carried_bytes: int = 0
    num_lost: int = 0  # at random
    num_dropped: int = 0  # because a queue was full
    num_cut: int = 0  # because the link was down


@dataclass
class _Queue:
    """A bottleneck that sends one packet after the other."""

    idle_at_s: float = 0.0

    def send(self, now_s: float, num_bytes: int, rate_bytes_per_s: float) -> float | None:
        """Returns when the packet has passed, or None if the queue is full."""
        if self.idle_at_s - now_s > MAX_QUEUE_S:
            return None
        if not rate_bytes_per_s:
            return now_s
        self.idle_at_s = max(now_s, self.idle_at_s) + num_bytes / rate_bytes_per_s
        return self.idle_at_s


class _PacketInFlight(NamedTuple):
    arrival_s: float
    sequence_number: int  # keeps packets with equal arrival times in order
    source: str
    target: str
    data: bytes


class WanLab(NetworkLab):
    """Connects every pair of hosts with one `Link` in each direction.

    Args:
        hosts: The names of the hosts.
        link: The initial properties of every link.
        seed: Fixes the losses and the jitter.
        access_bytes_per_s: Limits what each host sends to all others together, and what it
            receives from them. 0 is no limit. The attribute may be changed later.
        mtu_bytes: The largest packet. With larger ones the thread can forward more bytes.
    """

    DEVICE = "net0"

    def __init__(
        self,
        hosts: Sequence[str],
        link: Link = Link(),
        *,
        seed: int = 0,
        access_bytes_per_s: float = 0.0,
        mtu_bytes: int = MTU_BYTES,
    ) -> None:
        super().__init__(hosts)
        self.links = dict.fromkeys(itertools.permutations(hosts, 2), link)
        self.traffic = {pair: Traffic() for pair in self.links}
        self.access_bytes_per_s = access_bytes_per_s
        self._mtu_bytes = mtu_bytes
        self._tun_fds: dict[str, int] = {}
        self._forwarder: threading.Thread | None = None
        self._stop_socket: socket.socket | None = None

        # Only the forwarding thread uses these.
        self._rng = random.Random(seed)
        self._queues: dict[str, _Queue] = defaultdict(_Queue)
        self._last_arrival_s = dict.fromkeys(self.links, 0.0)

    def address(self, host: str) -> str:
        return f"10.98.0.{self._host_number(host)}"

    def shape(self, host: str, other: str, **changes: Any) -> None:
        """Changes fields of both links between two hosts."""
        for pair in ((host, other), (other, host)):
            self.links[pair] = replace(self.links[pair], **changes)

    def block(self, host: str, other: str) -> None:
        self.shape(host, other, is_up=False)

    def unblock(self, host: str, other: str) -> None:
        self.shape(host, other, is_up=True)

    def set_link(self, host: str, *, is_up: bool) -> None:
        for other in self.hosts:
            if other != host:
                self.shape(host, other, is_up=is_up)

    def partition(self, *groups: Sequence[str]) -> None:
        """Keeps only the links within each group up. A host in no group is isolated."""
        for host, other in itertools.combinations(self.hosts, 2):
            is_up = any(host in group and other in group for group in groups)
            self.shape(host, other, is_up=is_up)

    def heal(self) -> None:
        """Brings all links up."""
        self.partition(self.hosts)

    def close(self) -> None:
        super().close()
        if self._stop_socket is not None:
            self._stop_socket.close()
        if self._forwarder is not None:
            self._forwarder.join()
        for fd in self._tun_fds.values():
            os.close(fd)
        self._tun_fds.clear()

    def _build(self) -> None:
        for host in self.hosts:
            namespace = self.namespace(host)
            device = f"dcl{os.getpid()}x{self._host_number(host)}"
            self._add_namespace(namespace)
            self._tun_fds[host] = _open_tun(device)
            run_ip(f"link set {device} netns {namespace}")
            run_ip(f"-n {namespace} link set {device} name {self.DEVICE}")
            run_ip(f"-n {namespace} link set {self.DEVICE} mtu {self._mtu_bytes} up")
            run_ip(f"-n {namespace} addr add {self.address(host)}/24 dev {self.DEVICE}")
        self._stop_socket, stop_signal = socket.socketpair()
        self._forwarder = threading.Thread(
            target=self._forward, args=[stop_signal], name="wan", daemon=True
        )
        self._forwarder.start()

    def _forward(self, stop_signal: socket.socket) -> None:
        """Forwards packets until the other end of `stop_signal` is closed."""
        in_flight: list[_PacketInFlight] = []  # a heap
        sequence_numbers = itertools.count()
        hosts_by_address = {socket.inet_aton(self.address(host)): host for host in self.hosts}
        with stop_signal, selectors.DefaultSelector() as selector:
            selector.register(stop_signal, selectors.EVENT_READ)
            for host, fd in self._tun_fds.items():
                selector.register(fd, selectors.EVENT_READ, data=host)
            while True:
                timeout_s = None
                if in_flight:
                    timeout_s = max(0.0, in_flight[0].arrival_s - time.monotonic())
                for key, _ in selector.select(timeout_s):
                    if key.fileobj is stop_signal:
                        return
                    source = key.data
                    for data in _read_ipv4_packets(key.fd):
                        target = hosts_by_address.get(data[16:20])  # the header's destination
                        if target is None or target == source:
                            continue
                        arrival_s = self._arrival_s(source, target, len(data))
                        if arrival_s is not None:
                            number = next(sequence_numbers)
                            packet = _PacketInFlight(arrival_s, number, source, target, data)
                            heapq.heappush(in_flight, packet)
                now_s = time.monotonic()
                while in_flight and in_flight[0].arrival_s <= now_s:
                    self._deliver(heapq.heappop(in_flight))

    def _arrival_s(self, source: str, target: str, num_bytes: int) -> float | None:
        """Returns when a packet that is sent now arrives, or None if it never does."""
        link = self.links[source, target]
        traffic = self.traffic[source, target]
        if not link.is_up:
            traffic.num_cut += 1
            return None
        if link.loss and self._rng.random() < link.loss:
            traffic.num_lost += 1
            return None

        rates_bytes_per_s = {
            f"uplink of {source}": self.access_bytes_per_s,
            f"{source} to {target}": link.rate_bytes_per_s,
            f"downlink of {target}": self.access_bytes_per_s,
        }
        time_s = time.monotonic()
        for queue_name, rate_bytes_per_s in rates_bytes_per_s.items():
            passed_s = self._queues[queue_name].send(time_s, num_bytes, rate_bytes_per_s)
            if passed_s is None:
                traffic.num_dropped += 1
                return None
            time_s = passed_s

        jitter_s = self._rng.uniform(-link.jitter_s, link.jitter_s) if link.jitter_s else 0.0
        time_s += max(0.0, link.delay_s + jitter_s)
        arrival_s = max(time_s, self._last_arrival_s[source, target])  # no overtaking
        self._last_arrival_s[source, target] = arrival_s
        return arrival_s

    def _deliver(self, packet: _PacketInFlight) -> None:
        traffic = self.traffic[packet.source, packet.target]
        if not self.links[packet.source, packet.target].is_up:
            traffic.num_cut += 1
            return
        with suppress(OSError):  # the host's device is down, or its queue is full
            os.write(self._tun_fds[packet.target], packet.data)
            traffic.num_carried += 1
            traffic.carried_bytes += len(packet.data)


def wan_unavailable_reason() -> str | None:
    """Returns why this machine cannot build a `WanLab`, or None if it can."""
    if not os.access(TUN_PATH, os.R_OK | os.W_OK):
        return f"{TUN_PATH} cannot be opened"
    return lab_unavailable_reason()


def _open_tun(name: str) -> int:
    fd = os.open(TUN_PATH, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    except OSError:
        os.close(fd)
        raise
    return fd


def _read_ipv4_packets(fd: int) -> list[bytes]:
    """Returns the packets that wait on a device, without blocking."""
    packets = []
    for _ in range(MAX_PACKETS_PER_READ):
        try:
            packet = os.read(fd, MAX_PACKET_BYTES)
        except OSError:
            break
        if len(packet) >= IPV4_HEADER_BYTES and packet[0] >> 4 == 4:  # the header's version
            packets.append(packet)
    return packets
