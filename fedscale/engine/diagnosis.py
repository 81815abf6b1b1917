"""Describe an error in the process that raised it, because pickling drops its chain of causes."""

from __future__ import annotations

import errno
import re
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from fedscale.cluster import capacity
from fedscale.core.machine import is_out_of_memory
from fedscale.identity.modules import is_users_file
from fedscale.store.io.files import StoreError, describe_error
from fedscale.store.parquet.listing import DamagedFileError

MIN_CRASHES = 3
"""A run is the cause if it has lost processes this often on nodes that are still alive."""
_STORAGE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE, errno.ENFILE)
_SHORTAGE_ERRNOS = (errno.ENOMEM, errno.EMFILE)
_SHORTAGE_TYPES = re.compile(r"(Memory|Connection\w*|Timeout)Error$")
"""Libraries such as Requests define these types again, without deriving them from Python's."""


class Diagnosis(NamedTuple):
    """What a sweep needs to know about an error."""

    node_ids: tuple[str, ...] = ()
    """The nodes on which it arose; empty for the node of this process."""
    signature: str = ""
    """Equal for the same error in different runs, rounds and clients."""
    is_storage_error: bool = False
    is_shortage: bool = False
    lacked_memory: bool = False
    """Whether it reports processes that were killed for lack of memory."""


def diagnose(error: BaseException) -> Diagnosis:
    """Return the diagnosis that a worker has attached to an error or its cause, or make one."""
    chain = _causes(error)
    for cause in chain:
        if attached := vars(cause).get("_diagnosis"):
            return attached
    numbers = {cause.errno for cause in chain if isinstance(cause, OSError)}
    types = {base for cause in chain for base in type(cause).__mro__}
    is_shortage = (
        not numbers.isdisjoint(_SHORTAGE_ERRNOS)
        or any(_SHORTAGE_TYPES.search(base.__name__) for base in types)
        or is_out_of_memory(chain[-1], host=True)  # PyTorch raises a plain RuntimeError.
    )
    has_store_failed = StoreError in types and DamagedFileError not in types
    return Diagnosis(
        signature=_signature(chain[-1]),
        is_storage_error=has_store_failed or not numbers.isdisjoint(_STORAGE_ERRNOS),
        is_shortage=is_shortage,
    )


def attach[Error: BaseException](error: Error, diagnosis: Diagnosis) -> Error:
    """Return `error` with a diagnosis that travels with it to other processes."""
    vars(error)["_diagnosis"] = diagnosis
    return error


@contextmanager
def blaming_this_node() -> Iterator[None]:
    """Attach a diagnosis with this Ray node to any error that leaves the `with` block."""
    try:
        yield
    except Exception as error:
        import ray

        node_id = ray.get_runtime_context().get_node_id()
        attach(error, diagnose(error)._replace(node_ids=(node_id,)))
        raise


def crashed_nodes(deaths: Sequence[set[str]]) -> tuple[str, ...]:
    """Return the nodes on which a run keeps killing processes, given the nodes of each loss.

    Ray may report a process's death before that of its node, so this is asked only after the last
    death. A preempted node is gone by then, or has caused that one death.
    """
    if len(deaths) < MIN_CRASHES:
        return ()
    alive = {node._id for node in capacity.live_nodes()}
    crashes = [node_ids for node_ids in deaths if node_ids and node_ids <= alive]
    return tuple(sorted(set.union(*crashes))) if len(crashes) >= MIN_CRASHES else ()


def _causes(error: BaseException | None) -> list[BaseException]:
    """Return an error and its causes, including those that `from None` hides from users."""
    chain: list[BaseException] = []
    while error is not None and error not in chain:
        chain.append(error)
        error = error.__cause__ or (error.__context__ if error.__suppress_context__ else None)
    return chain


def _signature(error: BaseException) -> str:
    frames = traceback.extract_tb(error.__traceback__)
    users_frames = [frame for frame in frames if is_users_file(frame.filename)]
    location = [f"{frame.name}:{frame.lineno}" for frame in (users_frames or frames)[-1:]]
    without_numbers = re.sub(r"0x\w+|-?\d[\d.e+-]*", "#", describe_error(error))
    return " ".join([*location, without_numbers])
