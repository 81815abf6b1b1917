"""Recover what a dead Ray actor has printed, and say why it died.

Python's fault handler, which Ray enables, prints the stack of a crash to stderr. The output of a
dead process therefore tells a crash from a kill, which Ray's own error does not.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import NamedTuple

from fedscale.cluster import ray_internals
from fedscale.cluster.node_check import on_node
from fedscale.cluster.stacks import ActorProcess, describe_location, parse_stack
from fedscale.core.machine import describe_out_of_memory
from fedscale.store.io.logs import truncate

READ_TIMEOUT_S = 10.0
"""The time that another node gets to send the output of its dead processes."""
_CRASH = re.compile(r"^Fatal Python error: (.+)", re.MULTILINE)
_LOST_CONNECTION = "exits with a connection error"
"""Ray says this of any sudden end of a process, and then guesses that memory ran out."""


def take_last_output(processes: Sequence[ActorProcess]) -> list[str]:
    """Return what each dead process has printed and not handed over; "" if its node is lost."""
    import ray

    this_node = ray.get_runtime_context().get_node_id()
    texts = dict.fromkeys(processes, "")
    requests = {}
    for process in processes:
        if process.node_id == this_node:
            texts[process] = _take_file(process.output_file)
        else:
            requests[process] = on_node(process.node_id, _take_file).remote(process.output_file)
    if requests:
        ray.wait(list(requests.values()), num_returns=len(requests), timeout=READ_TIMEOUT_S)
    for process, request in requests.items():
        try:
            texts[process] = ray.get(request, timeout=0)
        except ray.exceptions.RayError:
            ray.cancel(request)
    return list(texts.values())


def _take_file(name: str) -> str:
    text = ""
    with suppress(OSError), open(name, "rb") as file:
        text = truncate(file).decode(errors="replace")
        Path(name).unlink()
    return text


class Death(NamedTuple):
    """Why a process died."""

    cause: str
    """One line for the user, with a remedy if there is one."""
    lacked_memory: bool = False


def describe_death(ray_message: str, output: str = "") -> Death | None:
    """Return why a process died, or None if Ray's message says it better.

    Args:
        ray_message: The text of the error with which Ray has reported the death.
        output: What the process printed last.
    """
    if crash := _CRASH.search(output):
        frames = parse_stack(output[crash.end() :])
        place = f" {describe_location(frames)}" if frames else ""
        return Death(f"a crash ({crash[1]}){place}; check the compiled code that is called there")
    if out_of_memory := describe_out_of_memory(ray_message):
        return Death(out_of_memory, lacked_memory=True)
    if "receives a SIGTERM" in ray_message:
        return Death("the signal SIGTERM; check which program has sent it")
    if _LOST_CONNECTION in ray_message:
        return Death(
            "an exit without an error; check whether it was killed, or has called os._exit"
        )
    return None


def surviving_memory_kills() -> AbstractContextManager[None]:
    """Return a context in which a kill by Ray's memory monitor ends only one Tune trial."""
    return ray_internals.memory_kills_as_deaths()
