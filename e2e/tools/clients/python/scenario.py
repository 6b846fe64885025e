"""What the Python scenarios of `e2e clients` share. e2e/src/server/clients/scenario.rs describes how they are called."""

import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NoReturn, TypeVar

T = TypeVar("T")

# In seconds. It detects a hang, not a slow machine.
PATIENCE = 60
PAUSE = 0.05
# No scenario lasts as long.
LONG_TTL = 600
SHORT_TTL = 2
WRITERS = 4
CONTENDERS = 3
VALUE_SIZES = [100, 1 << 10, 4 << 10, 16 << 10, 64 << 10, 256 << 10, 1 << 20]


def run(*scenarios: Callable[[list[str], str], None]) -> NoReturn:
    """Calls the scenario of the command line with the endpoints and its key prefix."""
    name, endpoints = sys.argv[1:]
    by_name = {scenario.__name__: scenario for scenario in scenarios}
    exit_on_error(lambda: by_name[name](endpoints.split(","), f"/{name}/"))
    # A normal exit would wait for the threads of open watches.
    os._exit(0)


def exit_on_error(work: Callable[[], T]) -> T:
    try:
        return work()
    except BaseException:
        traceback.print_exc()
        os._exit(1)


def midpoint() -> str:
    """Waits until the suite lets the scenario continue. Returns the endpoint of the killed leader, or ""."""
    print("midpoint", flush=True)
    return input()


def check(condition: object, message: str) -> None:
    if not condition:
        raise AssertionError(message)


def wait_until(description: str, condition: Callable[[], T | None]) -> T:
    """Returns the first true result of the condition."""
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        check(time.monotonic() < deadline, f"timed out: {description}")
        time.sleep(2 * PAUSE)
    return result


def in_parallel(count: int, work: Callable[[int], T], threads: int = WRITERS) -> list[T]:
    """Returns the results of work for 0 to count - 1."""
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(lambda n: exit_on_error(lambda: work(n)), range(count)))


def write_through_midpoint(write: Callable[[str], T]) -> dict[str, T]:
    """Lets concurrent writers call write with unique names until after the midpoint. Returns the results."""
    record: dict[str, T] = {}
    second_half = threading.Event()

    def pass_midpoint() -> None:
        wait_until("the first write", lambda: record)
        midpoint()
        second_half.set()

    def keep_writing(writer: int) -> None:
        n, remaining = 0, 3
        while remaining > 0:
            if second_half.is_set():
                remaining -= 1
            name = f"{writer}-{n}"
            record[name] = write(name)
            n += 1
            time.sleep(2 * PAUSE)

    threading.Thread(target=exit_on_error, args=[pass_midpoint]).start()
    in_parallel(WRITERS, keep_writing)
    return record
