"""The scenarios of `e2e clients` with etcd3gw, OpenStack's client of the JSON gateway. It cannot log in."""

import os
import threading
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple, TypeVar
from urllib.parse import urlsplit

import requests
from etcd3gw.client import Etcd3Client
from etcd3gw.exceptions import ConnectionFailedError, ConnectionTimeoutError, Etcd3Exception
from etcd3gw.lease import Lease
from etcd3gw.lock import Lock
from etcd3gw.types import Event

from scenario import CONTENDERS, LONG_TTL, PATIENCE, PAUSE, SHORT_TTL, VALUE_SIZES
from scenario import check, in_parallel, midpoint, run, wait_until, write_through_midpoint

T = TypeVar("T")

TRANSIENT_ERRORS = (ConnectionFailedError, ConnectionTimeoutError, requests.exceptions.ChunkedEncodingError)


class Write(NamedTuple):
    revision: int
    key: bytes
    value: bytes


def connect(endpoint: str) -> Etcd3Client:
    url = urlsplit(endpoint)
    return Etcd3Client(host=url.hostname, port=url.port, timeout=PATIENCE)


class Failover:
    """The library has one endpoint and does not retry, so an application does both."""

    def __init__(self, endpoints: list[str]) -> None:
        self.clients = [connect(endpoint) for endpoint in endpoints]
        self.calls = 0

    def call(self, call: Callable[[Etcd3Client], T]) -> T:
        """Calls the next member. A failed attempt may still have had its effect."""
        deadline = time.monotonic() + PATIENCE
        while True:
            self.calls += 1
            try:
                return call(self.clients[self.calls % len(self.clients)])
            except TRANSIENT_ERRORS:
                if time.monotonic() > deadline:
                    raise
            time.sleep(PAUSE)

    def get(self, key: str) -> bytes | None:
        return next(iter(self.call(lambda client: client.get(key))), None)

    def put(self, key: str, value: str | bytes, lease: Lease | None = None) -> None:
        self.call(lambda client: client.put(key, value, lease))

    def contents(self, prefix: str) -> dict[str, bytes]:
        return {kv["key"].decode(): value for value, kv in self.call(lambda client: client.get_prefix(prefix))}

    def create(self, key: str, value: bytes) -> Write:
        """Writes a key exactly once, also if the call is retried."""
        self.call(lambda client: client.create(key, value))
        [(_, kv)] = self.call(lambda client: client.get(key, metadata=True, keys_only=True))
        return Write(int(kv["mod_revision"]), key.encode(), value)


def writers(endpoints: list[str], prefix: str) -> None:
    etcd, key = Failover(endpoints), prefix + "names"
    etcd.create(key, b"start")

    def append(name: str) -> int:
        """Returns the position at which the name was appended."""
        while True:
            names = etcd.get(key).decode().split()
            if name in names:
                return names.index(name)
            if etcd.call(lambda client: client.replace(key, " ".join(names), " ".join([*names, name]))):
                return len(names)

    record = write_through_midpoint(append)
    stored = {name: position for position, name in enumerate(etcd.get(key).decode().split())}
    check(stored == {"start": 0, **record}, f"{len(stored) - 1} names differ from the record of {len(record)}")


def values(endpoints: list[str], prefix: str) -> None:
    etcd = Failover(endpoints)
    record = {f"{prefix}{size}": os.urandom(size) for size in VALUE_SIZES}
    for key, value in record.items():
        etcd.put(key, value)
    midpoint()

    for key, value in record.items():
        check(etcd.get(key) == value, f"{key} differs from the written value")
    check(etcd.contents(prefix) == record, "the list differs from the written values")


class Watch:
    """Collects the events of a prefix. The library reports neither an error nor the end of a watch."""

    def __init__(self, client: Etcd3Client, prefix: str, start_revision: int) -> None:
        self.events: list[Event] = []
        events, self.cancel = client.watch_prefix(prefix, start_revision=start_revision)
        threading.Thread(target=self.collect, args=[events]).start()

    def collect(self, events: Iterator[Event]) -> None:
        for event in events:
            self.events.append(event)

    def expect(self, record: list[Write]) -> None:
        deadline = time.monotonic() + PATIENCE
        while len(self.events) < len(record):
            check(time.monotonic() < deadline, f"the watch has delivered {len(self.events)} of {len(record)} events")
            time.sleep(PAUSE)

        kvs = [event["kv"] for event in self.events]
        received = [Write(int(kv["mod_revision"]), kv["key"], kv["value"]) for kv in kvs]
        check(received == record, f"{len(received)} events differ from the {len(record)} writes")
        self.events.clear()


def watch(endpoints: list[str], prefix: str) -> None:
    etcd = Failover(endpoints)

    def create_batch(name: str, large_sizes: list[int]) -> list[Write]:
        sizes = [100] * 12 + large_sizes
        return sorted(in_parallel(len(sizes), lambda n: etcd.create(f"{prefix}{name}/{n}", os.urandom(sizes[n]))))

    start = etcd.create(prefix, b"start").revision + 1
    watches = {endpoint: Watch(connect(endpoint), prefix, start) for endpoint in endpoints}
    first = create_batch("first", VALUE_SIZES)
    for each in watches.values():
        each.expect(first)

    # The watches at the other members must survive the leader change.
    watches.pop(midpoint(), None)
    second = create_batch("second", [64 << 10])
    for each in watches.values():
        each.expect(second)
        each.cancel()

    resumed = Watch(connect(next(iter(watches))), prefix, first[-1].revision + 1)
    resumed.expect(second + create_batch("last", []))

    etcd.call(lambda client: client.delete(prefix))
    [event] = wait_until("the deletion", lambda: resumed.events)
    check((event.get("type"), event["kv"]["key"]) == ("DELETE", prefix.encode()), f"not the deletion: {event}")


def finds_lease(call: Callable[[], object]) -> bool:
    """Returns False if the call fails because its lease does not exist."""
    try:
        call()
    except Etcd3Exception as error:
        if "requested lease not found" not in str(error.detail_text):
            raise
        return False
    return True


def put_leased(etcd: Failover, key: str, ttl: int) -> int:
    """Writes a key with a new lease, whose ID it returns. It starts again if the lease expires before the write."""
    while True:
        lease = etcd.call(lambda client: client.lease(ttl))
        if finds_lease(lambda: etcd.put(key, "leased", lease)):
            return lease.id


def renew(lease: Lease) -> int:
    try:
        return lease.refresh()
    except KeyError as error:
        # The library does not expect the error of a stream, which has no "result".
        raise ConnectionFailedError("the renewal failed") from error


def leases(endpoints: list[str], prefix: str) -> None:
    etcd, kept, abandoned, start = Failover(endpoints), prefix + "kept", prefix + "abandoned", time.monotonic()
    lease_id = put_leased(etcd, kept, LONG_TTL)
    put_leased(etcd, abandoned, SHORT_TTL)
    midpoint()

    def on_lease(method: Callable[[Lease], T]) -> T:
        return etcd.call(lambda client: method(Lease(lease_id, client)))

    wait_until("the abandoned lease expires", lambda: etcd.get(abandoned) is None)
    check(time.monotonic() - start >= SHORT_TTL, "the lease expired early")

    wait_until("the TTL decreases", lambda: on_lease(Lease.ttl) <= LONG_TTL - 3)
    start = time.monotonic()
    check(on_lease(renew) == LONG_TTL, "the renewal has another TTL")
    check(on_lease(Lease.ttl) >= LONG_TTL - 1 - (time.monotonic() - start), "the renewal has not reset the TTL")
    check(on_lease(Lease.keys) == [kept.encode()], "the lease has other keys")

    # A retry finds the lease revoked.
    finds_lease(lambda: on_lease(Lease.revoke))
    check(etcd.get(kept) is None, "the key has outlived its lease")


def locks(endpoints: list[str], prefix: str) -> None:
    etcd, counter = Failover(endpoints), prefix + "counter"
    etcd.put(counter, "0")
    first, *contenders = [etcd.clients[0].lock(prefix, LONG_TTL) for _ in range(1 + CONTENDERS)]
    holder = threading.Lock()

    def on_lock(lock: Lock, method: Callable[[Lock], T]) -> T:
        def call(client: Etcd3Client) -> T:
            lock.client = client
            return method(lock)

        return etcd.call(call)

    def acquire(lock: Lock) -> bool:
        # A retried attempt finds its own key.
        return on_lock(lock, Lock.acquire) or on_lock(lock, Lock.is_acquired)

    def count(n: int) -> None:
        wait_until("the lock is free", lambda: acquire(contenders[n]))
        check(holder.acquire(blocking=False), "the lock has two holders")
        etcd.put(counter, str(int(etcd.get(counter)) + 1))
        holder.release()
        on_lock(contenders[n], Lock.release)

    check(acquire(first), "the free lock was refused")
    midpoint()

    check(not acquire(contenders[0]) and on_lock(first, Lock.is_acquired), "the holder has lost the lock")
    on_lock(first, Lock.release)
    in_parallel(CONTENDERS, count)
    check(int(etcd.get(counter)) == CONTENDERS, "the holders have lost an update")


def pages(endpoints: list[str], prefix: str) -> None:
    etcd, keys, page_size = Failover(endpoints), 40, 7
    record = in_parallel(keys, lambda n: etcd.create(f"{prefix}{n:03}", os.urandom(100 * (n + 1))))
    revision = max(record).revision

    def read_page(start: bytes) -> list[Write]:
        options = {"metadata": True, "range_end": prefix + "~", "limit": page_size, "revision": revision}
        page = etcd.call(lambda client: client.get(start, **options))
        check(len(page) <= page_size, f"a page has {len(page)} keys")
        return [Write(int(kv["mod_revision"]), kv["key"], value) for value, kv in page]

    listed = read_page(prefix.encode())
    midpoint()

    etcd.call(lambda client: client.delete(prefix + "020"))
    etcd.put(prefix + "030", "changed")
    etcd.put(prefix + "999", "added")
    while page := read_page(listed[-1].key + b"\0"):
        listed += page
    check(listed == record, f"the {len(listed)} keys of the pages differ from the {keys} written ones")


run(writers, values, watch, leases, locks, pages)
