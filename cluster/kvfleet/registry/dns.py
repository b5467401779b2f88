"""Service discovery by DNS, with Consul's names. DOMAIN is "consul" by default, and may be preceded by the datacenter.

    NAME.service.DOMAIN, TAG.NAME.service.DOMAIN     A, AAAA: addresses of healthy instances; SRV: with their ports
    _NAME._tcp.service.DOMAIN, _NAME._TAG...         the same, as in RFC 2782
    HOST.node.DOMAIN                                 the address of a host

Responses have TTL 0, and their records are in random order. A response that is too large is truncated and has the TC
flag; truncation always keeps the same records. Queries for other domains are refused, so that a resolver tries its next
server.
"""

import asyncio
import bisect
import hashlib
import ipaddress
import random
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from dnslib import AAAA, CNAME, EDNS0, QTYPE, RCODE, RR, SOA, SRV, A, DNSError, DNSHeader, DNSLabel, DNSRecord

from kvfleet import limits
from kvfleet.registry.registry import Registry

_TTL: Final = 0
_SRV_PRIORITY: Final = 1
_UDP_BYTES_DEFAULT: Final = 512
_UDP_BYTES_MAX: Final = 8_192
_TCP_BYTES_MAX: Final = 0x3FFF  # the largest offset of a name compression pointer
_RECORD_BYTES_MIN: Final = 16
_CACHED_ORDERINGS_PER_RESPONSE: Final = 8
_CACHE_ENTRIES_MAX: Final = 1_000
_TCP_IDLE_TIMEOUT_S: Final = 10.0
_QUERY_ID_BYTES: Final = 2
_BIND_ATTEMPTS: Final = 5
_EDNS_BAD_VERSION: Final = 1  # the upper bits of response code 16
_PKTINFO_BYTES_MAX: Final = 64


class Target(NamedTuple):
    """The target of a DNS record: an instance, or a host if `port` is 0. `host` is an IP address or a name."""

    host: str
    port: int = 0
    weight: int = 1


class _AnswerRecords(NamedTuple):
    """An answer record, and the additional record that must be sent with it."""

    answer: RR
    additional: RR | None = None


class DnsResponder:
    """Answers DNS queries from a registry. It converts query packets to response packets, and does no I/O."""

    def __init__(
        self, registry: Registry, domain: str, datacenter: str = "dc1", has_registry: Callable[[], bool] = lambda: True
    ) -> None:
        """`has_registry` returns whether the registry has ever been loaded from the store."""
        self._registry = registry
        self._zone = domain.lower().strip(".")
        self._domain = tuple(self._zone.split("."))
        self._datacenter = datacenter.lower()
        self._has_registry = has_registry
        self._state = (-1, False)  # the registry's index and `has_registry()` for which the cache is valid
        self._cache: dict[bytes, list[bytes]] = {}  # responses by query and transport; query ids are left out

    def answer(self, packet: bytes, *, udp: bool) -> bytes | None:
        """The response to `packet`; None if the packet is not a query. For each query, a few responses with differently
        shuffled records are cached until the registry changes.
        """
        state = self._registry.index, self._has_registry()
        if self._state != state or len(self._cache) > _CACHE_ENTRIES_MAX:
            self._state = state
            self._cache.clear()

        transport = b"u" if udp else b"t"
        cached = self._cache.setdefault(packet[_QUERY_ID_BYTES:] + transport, [])
        if len(cached) >= _CACHED_ORDERINGS_PER_RESPONSE:
            return packet[:_QUERY_ID_BYTES] + random.choice(cached)

        try:
            query = DNSRecord.parse(packet)
            is_response = query.header.qr
            if is_response or len(query.questions) != 1:
                return None
            response = self._respond(query, udp=udp)
        except DNSError, ValueError, struct.error:
            return None
        cached.append(response[_QUERY_ID_BYTES:])
        return response

    def _respond(self, query: DNSRecord, *, udp: bool) -> bytes:
        # The flags mean: a response (qr), authoritative (aa), and recursion desired (rd), which is echoed.
        reply = DNSRecord(DNSHeader(id=query.header.id, qr=1, aa=1, rd=query.header.rd), q=query.q)
        edns = next((record for record in query.ar if record.rtype == QTYPE.OPT), None)
        if edns is not None and edns.edns_ver:  # only version 0 exists
            return _pack(reply, [], [EDNS0(udp_len=_UDP_BYTES_MAX, ext_rcode=_EDNS_BAD_VERSION)])

        options: list[RR] = [] if edns is None else [EDNS0(udp_len=_UDP_BYTES_MAX)]
        if query.header.opcode:  # anything but a standard query
            reply.header.opcode = query.header.opcode
            reply.header.rcode = RCODE.NOTIMP
            return _pack(reply, [], options)
        return _pack_truncated(reply, self._resolve(reply), options, _response_bytes_max(edns, udp=udp))

    def _resolve(self, reply: DNSRecord) -> list[_AnswerRecords]:
        """Look up the DNS records that answer the question in `reply`, and return them in a stable order. Also sets the
        response code of `reply`.
        """
        labels = tuple(label.decode("latin-1").lower() for label in reply.q.qname.label)
        if labels[-len(self._domain) :] != self._domain:
            reply.header.rcode = RCODE.REFUSED
            return []

        targets = self._find_targets(labels[: -len(self._domain)])
        if not targets and not self._has_registry():
            reply.header.rcode = RCODE.SERVFAIL  # the name may exist, but this agent cannot know yet
            return []
        if targets is None:
            reply.header.rcode = RCODE.NXDOMAIN

        # Ordered by hash, so that adding or removing an instance displaces at most one other from a truncated response.
        ordered = sorted(set(targets or ()), key=_address_hash)
        records = self._build_records(reply.q.qname, reply.q.qtype, ordered)
        if not records:  # the SOA's last field is the negative caching TTL: 0
            origin = SOA(f"ns.{self._zone}", f"hostmaster.{self._zone}", (1, 1, 1, 1, 0))
            reply.add_auth(RR(self._zone, QTYPE.SOA, ttl=_TTL, rdata=origin))
        return records

    def _find_targets(self, labels: tuple[str, ...]) -> list[Target] | None:
        """The instances or hosts that a DNS name refers to; None if the name does not exist. `labels` are the parts of
        the name before the domain.
        """
        if labels[-1:] == (self._datacenter,):
            labels = labels[:-1]
        match labels:
            case () | ("service" | "node" | "addr",):
                return []  # these names exist, but have no records
            case (*host, "node"):
                hosts = {name.lower(): row for name, row in self._registry.hosts.items()}
                name = ".".join(host)
                return [Target(hosts[name].address)] if name in hosts else None
            case (encoded, "addr"):  # the target of an SRV record; see `_srv_records`
                with suppress(ValueError):
                    return [Target(str(ipaddress.ip_address(bytes.fromhex(encoded))))]
            case (name, tag, "service") | (name, tag) if name.startswith("_") and tag.startswith("_"):
                return self._instance_targets(name[1:], "" if tag == "_tcp" else tag[1:])
            case (*tags, name, "service"):
                return self._instance_targets(name, ".".join(tags))
        return None

    def _instance_targets(self, name: str, tag: str) -> list[Target] | None:
        service = self._registry.service(name)
        if not service.instances:
            return None
        healthy = (registered.instance for registered in service.healthy)
        tagged = [instance for instance in healthy if not tag or tag in map(str.lower, instance.tags)]
        return [Target(instance.host, instance.port, instance.weight) for instance in tagged]

    def _build_records(self, name: DNSLabel, kind: int, targets: list[Target]) -> list[_AnswerRecords]:
        if kind == QTYPE.SRV:
            return [self._srv_records(name, target) for target in targets if target.port]

        hosts = [*dict.fromkeys(target.host for target in targets)]
        addresses = [record for host in hosts if (record := _address_record(name, host)) is not None]
        if hosts and not addresses and kind in (QTYPE.A, QTYPE.AAAA, QTYPE.CNAME, QTYPE.ANY):
            # All targets are registered by name, not by IP address. A DNS name may have only one CNAME.
            return [_AnswerRecords(RR(name, QTYPE.CNAME, ttl=_TTL, rdata=CNAME(hosts[0])))]
        return [_AnswerRecords(address) for address in addresses if kind in (address.rtype, QTYPE.ANY)]

    def _srv_records(self, name: DNSLabel, target: Target) -> _AnswerRecords:
        host = target.host
        # An SRV record must point at a name, so an IP address is encoded as one: 10.0.0.1 is 0a000001.addr.DOMAIN.
        with suppress(ValueError):  # the host is a name already
            host = f"{ipaddress.ip_address(host).packed.hex()}.addr.{self._zone}"
        answer = RR(name, QTYPE.SRV, ttl=_TTL, rdata=SRV(_SRV_PRIORITY, target.weight, target.port, host))
        return _AnswerRecords(answer, _address_record(host, target.host))


def _response_bytes_max(edns: RR | None, *, udp: bool) -> int:
    """The largest response to a query. With an `edns` record, a client can ask for larger UDP packets."""
    if not udp:
        return _TCP_BYTES_MAX
    if edns is None:
        return _UDP_BYTES_DEFAULT
    requested: int = edns.edns_len
    return min(max(requested, _UDP_BYTES_DEFAULT), _UDP_BYTES_MAX)


def _address_hash(target: Target) -> bytes:
    return hashlib.sha256(repr((target.host, target.port)).encode()).digest()


def _address_record(name: str | DNSLabel, host: str) -> RR | None:
    """The A or AAAA record for `host`; None if `host` is not an IP address."""
    try:
        version = ipaddress.ip_address(host).version
    except ValueError:
        return None
    if version == 4:
        return RR(name, QTYPE.A, ttl=_TTL, rdata=A(host))
    return RR(name, QTYPE.AAAA, ttl=_TTL, rdata=AAAA(host))


def _pack_truncated(reply: DNSRecord, records: list[_AnswerRecords], options: list[RR], size: int) -> bytes:
    """Encode a response with as many of the leading `records` as fit into `size` bytes (RFC 6891, section 7)."""

    def packed_bytes(record_count: int) -> int:
        return len(_pack(reply, records[:record_count], options))

    count = min(len(records), size // _RECORD_BYTES_MIN)
    if packed_bytes(count) > size:
        # `bisect` returns how many of the counts 1, 2, ... fit, which is also the largest that fits.
        count = bisect.bisect(range(1, count), size, key=packed_bytes)
    reply.header.tc = int(count < len(records))
    return _pack(reply, random.sample(records[:count], count), options)


def _pack(reply: DNSRecord, records: list[_AnswerRecords], options: list[RR]) -> bytes:
    # An address is repeated for each instance on its host: HAProxy gives every additional record to one server only.
    additional = [record.additional for record in records if record.additional is not None]
    reply.rr = [record.answer for record in records]
    reply.ar = [*additional, *options]
    return bytes(reply.pack())


class DnsServer:
    """Serves DNS over UDP and TCP at one address."""

    def __init__(self, names: DnsResponder) -> None:
        self._names = names
        self._udp: socket.socket | None = None
        self._tcp: asyncio.Server | None = None
        self._connections = 0

    async def start(self, host: str, port: int) -> int:
        """Start listening, and return the port. Raises OSError."""
        retries = _BIND_ATTEMPTS - 1 if port == 0 else 0  # a port that is free for TCP may be taken for UDP
        for _ in range(retries):
            try:
                return await self._listen(host, port)
            except OSError:
                await self.close()
        return await self._listen(host, port)

    async def _listen(self, host: str, port: int) -> int:
        self._tcp = await asyncio.start_server(self._serve, host, port)
        listener = self._tcp.sockets[0]
        self._udp = socket.socket(listener.family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        # Have the kernel report the address that each query was sent to; see `_on_datagram`.
        if listener.family == socket.AF_INET:
            self._udp.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)
        else:
            self._udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        self._udp.bind(listener.getsockname())
        asyncio.get_running_loop().add_reader(self._udp, self._on_datagram, self._udp)
        return int(listener.getsockname()[1])

    async def close(self) -> None:
        """Close the UDP and TCP listeners."""
        if self._udp is not None:
            asyncio.get_running_loop().remove_reader(self._udp)
            self._udp.close()
            self._udp = None
        if self._tcp is not None:
            self._tcp.close()

    def _on_datagram(self, udp: socket.socket) -> None:
        """Answer a UDP query. The response is sent from the address that the query was sent to, because resolvers drop
        responses from other addresses (RFC 2181, section 4.1).
        """
        with suppress(OSError):  # the client sends its query again
            packet, destination, _, client = udp.recvmsg(_UDP_BYTES_MAX, _PKTINFO_BYTES_MAX)
            if udp.family == socket.AF_INET:  # zero the interface (4 bytes), so that the routing table chooses it
                destination = [(level, kind, bytes(4) + data[4:]) for level, kind, data in destination]
            if (response := self._names.answer(packet, udp=True)) is not None:
                udp.sendmsg([response], destination, 0, client)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve the length-prefixed queries of one TCP connection, in order."""
        self._connections += 1
        try:
            while self._connections <= limits.FLEET_BLOCKING_REQUESTS_MAX:
                async with asyncio.timeout(_TCP_IDLE_TIMEOUT_S):
                    (size,) = struct.unpack("!H", await reader.readexactly(2))
                    response = self._names.answer(await reader.readexactly(size), udp=False)
                    if response is None:
                        return
                    writer.write(struct.pack("!H", len(response)) + response)
                    await writer.drain()
        except asyncio.IncompleteReadError, TimeoutError, ConnectionError:
            return
        finally:
            self._connections -= 1
            writer.close()
