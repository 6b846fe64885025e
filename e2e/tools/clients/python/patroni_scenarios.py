"""The scenarios of `e2e clients` with Patroni's client of the JSON gateway, called as Patroni's HA loop calls it.

Each node has a cache that a watch fills. Its reads may be stale, so the scenarios wait until it shows what they expect.
"""

import json
import logging
import os
import time
from collections.abc import Callable
from typing import Any, TypeVar
from urllib.parse import urlsplit

from patroni.dcs import Cluster
from patroni.dcs.etcd3 import Etcd3
from patroni.exceptions import DCSError
from patroni.postgresql.mpp import get_mpp

from scenario import CONTENDERS, LONG_TTL, PATIENCE, SHORT_TTL, VALUE_SIZES, WRITERS
from scenario import check, in_parallel, midpoint, run, wait_until, write_through_midpoint

T = TypeVar("T")


class WatchFailures(logging.Handler):
    """Patroni hides a failed watch by listing all keys again, and only logs it."""

    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        message = record.getMessage()
        # A busy machine can cause an election, after which Patroni leaves a member that has the previous term.
        if message.startswith("watchprefix failed") and "StaleEtcdNode" not in message:
            self.messages.append(message)


def start_node(endpoints: list[str], prefix: str, name: str, **settings: Any) -> Etcd3:
    config = {
        "hosts": [urlsplit(endpoint).netloc for endpoint in endpoints],
        "namespace": prefix,
        "scope": "db",
        "name": name,
        "ttl": LONG_TTL,
        "loop_wait": 10,
        "retry_timeout": PATIENCE,
    }
    return Etcd3(config | settings, get_mpp({}))


def eventually(description: str, call: Callable[[], T | None]) -> T:
    """Retries a call that has failed, as the next cycle of the HA loop would."""

    def attempt() -> T | None:
        try:
            return call()
        except DCSError:
            return None

    return wait_until(description, attempt)


def wait_for_view(node: Etcd3, description: str, condition: Callable[[Cluster], object]) -> None:
    eventually(description, lambda: condition(node.get_cluster()))


def config_of(cluster: Cluster) -> dict[str, Any]:
    return cluster.config.data if cluster.config else {}


def members_of(cluster: Cluster) -> dict[str, dict[str, Any]]:
    return {member.name: member.data for member in cluster.members}


def leader_of(cluster: Cluster) -> str | None:
    return cluster.leader.name if cluster.leader else None


def set_config(node: Etcd3, config: dict[str, Any]) -> None:
    eventually("the configuration is written", lambda: node.set_config_value(json.dumps(config)))


def announce(node: Etcd3, data: dict[str, Any]) -> None:
    eventually("the member key is written", lambda: node.touch_member(data))


def writers(endpoints: list[str], prefix: str) -> None:
    # With patronictl, reads are linearizable.
    nodes = [start_node(endpoints, prefix, f"ctl{n}", patronictl=True) for n in range(WRITERS)]
    set_config(nodes[0], {"start": 0})

    def add_setting(name: str) -> int:
        """Edits the configuration as `patronictl edit-config` does. Returns the number of earlier settings."""
        node = nodes[int(name.split("-")[0])]

        def attempt() -> int | None:
            config = node.get_cluster().config
            if name in config.data:
                return config.data[name]
            edited = config.data | {name: len(config.data)}
            return edited[name] if node.set_config_value(json.dumps(edited), config.version) else None

        return eventually(f"{name} is added", attempt)

    record = write_through_midpoint(add_setting)
    stored = eventually("the configuration is read", lambda: config_of(nodes[0].get_cluster()))
    check(stored == {"start": 0, **record}, f"{len(stored) - 1} settings differ from the record of {len(record)}")


def values(endpoints: list[str], prefix: str) -> None:
    writer, reader = start_node(endpoints, prefix, "writer"), start_node(endpoints, prefix, "reader")
    for size in VALUE_SIZES:
        if size == VALUE_SIZES[-1]:
            midpoint()
        config = {"text": os.urandom(size // 2).hex()}
        set_config(writer, config)
        wait_for_view(reader, f"the watch delivers {size} bytes", lambda cluster: config_of(cluster) == config)

    late = start_node(endpoints, prefix, "late")
    wait_for_view(late, "a new node lists the value", lambda cluster: config_of(cluster) == config)


def watch(endpoints: list[str], prefix: str) -> None:
    failures = WatchFailures()
    logging.getLogger().addHandler(failures)
    nodes = in_parallel(WRITERS, lambda n: start_node(endpoints, prefix, f"node{n}"))

    def announce_positions(positions: range) -> None:
        in_parallel(WRITERS, lambda n: [announce(nodes[n], {"xlog_location": position}) for position in positions])
        record = {f"node{n}": {"xlog_location": positions[-1]} for n in range(WRITERS)}
        for node in nodes:
            wait_for_view(node, "each node sees all positions", lambda cluster: members_of(cluster) == record)

    announce_positions(range(5))
    check(not failures.messages, str(failures.messages))
    killed = midpoint()

    announce_positions(range(5, 10))
    check(killed or not failures.messages, str(failures.messages))


def leases(endpoints: list[str], prefix: str) -> None:
    kept = start_node(endpoints, prefix, "kept", loop_wait=0)
    announce(kept, {"state": "running"})
    wait_for_view(kept, "the member is listed", lambda cluster: "kept" in members_of(cluster))
    lease = eventually("the cluster is read", lambda: kept.get_cluster().members)[0].session

    start = time.monotonic()
    announce(start_node(endpoints, prefix, "abandoned", ttl=SHORT_TTL, loop_wait=0), {"state": "running"})
    midpoint()

    ctl = start_node(endpoints, prefix, "ctl", patronictl=True)
    wait_for_view(ctl, "only the abandoned member expires", lambda cluster: list(members_of(cluster)) == ["kept"])
    check(time.monotonic() - start >= SHORT_TTL, "the lease expired early")

    # Patroni takes a new lease if the renewal fails.
    announce(kept, {"state": "renewed"})
    [member] = eventually("the cluster is read", lambda: ctl.get_cluster().members)
    check((member.data, member.session) == ({"state": "renewed"}, lease), f"the lease was not renewed: {member}")


def locks(endpoints: list[str], prefix: str) -> None:
    names = [f"node{n}" for n in range(CONTENDERS)]
    nodes = {name: start_node(endpoints, prefix, name) for name in names}
    ctl = start_node(endpoints, prefix, "ctl", patronictl=True)

    def race(candidates: list[str]) -> str:
        def campaign(n: int) -> bool:
            [has_won] = eventually("the attempt ends", lambda: [nodes[candidates[n]].attempt_to_acquire_leader()])
            return has_won

        # A retried attempt can win without knowing it.
        winners = [name for name, has_won in zip(candidates, in_parallel(len(candidates), campaign)) if has_won]
        leader = eventually("the race has a winner", lambda: leader_of(ctl.get_cluster()))
        check(leader in candidates and winners in ([], [leader]), f"{winners} have won, and {leader} has the lock")
        for node in nodes.values():
            wait_for_view(node, f"each node sees {leader} lead", lambda cluster: leader_of(cluster) == leader)
        return leader

    first = race(names)
    midpoint()

    leader = nodes[first]
    eventually("the leader renews its lock", lambda: leader.update_leader(leader.get_cluster(), None))
    check(race(names) == first, "the leader has lost its lock")

    def resign() -> bool:
        leader.delete_leader(leader.get_cluster().leader)
        return leader_of(ctl.get_cluster()) is None

    eventually("the leader resigns", resign)
    race([name for name in names if name != first])


def passwords(endpoints: list[str], prefix: str) -> None:
    def login(name: str, password: str = "app-password", **settings: Any) -> Etcd3:
        return start_node(endpoints, prefix, name, username="app", password=password, **settings)

    try:
        login("intruder", "wrong")
    except SystemExit:
        pass
    else:
        raise AssertionError("a wrong password was accepted")

    observer = login("observer")
    record = {f"node{n}": {"xlog_location": n} for n in range(6)}
    for name, data in record.items():
        announce(login(name), data)
    wait_for_view(observer, "the watch delivers all members", lambda cluster: members_of(cluster) == record)
    midpoint()

    set_config(observer, {"ttl": 30})
    ctl = login("ctl", patronictl=True)
    wait_for_view(ctl, "the configuration is read", lambda cluster: config_of(cluster) == {"ttl": 30})


logging.basicConfig(level=logging.WARNING)
run(writers, values, watch, leases, locks, passwords)
