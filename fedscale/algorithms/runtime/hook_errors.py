"""Build the errors about mistakes in a hook, which is a method of an `Algorithm`.

Each message names the algorithm, the hook and a line of its file.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterator
from contextlib import contextmanager

from fedscale.algorithms.runtime import checks
from fedscale.algorithms.runtime.parties import Client, Party
from fedscale.algorithms.runtime.values import UnsupportedValueError
from fedscale.core.machine import is_out_of_memory
from fedscale.core.part import ConfigError, Part


def hook_error(algorithm: Part, hook: str, text: str) -> ConfigError:
    """Return the error for a mistake in a hook; `text` has the cause and the remedy."""
    where = checks.source_line(getattr(algorithm, hook))
    return ConfigError(f"{algorithm.as_setting}, {hook}: {where}: {text}")


def not_finite_error(algorithm: Part, hook: str, round: int) -> FloatingPointError:
    """Return the error for a hook after which the server's model is no longer finite."""
    text = f"server.model is not finite after round {round}; check for division by zero"
    return FloatingPointError(hook_error(algorithm, hook, text))


@contextmanager
def converting_errors(algorithm: Part, hook: str) -> Iterator[None]:
    """Turn unsupported values and a lack of main memory into errors that name the hook.

    Entering a context manager takes time. Frequently called functions therefore enter this one
    only after an error, and raise that error again inside it:

        try:
            return work()
        except Exception:
            with converting_errors(algorithm, hook):
                raise
    """
    try:
        yield
    except UnsupportedValueError as error:
        raise hook_error(algorithm, hook, str(error)) from None
    except Exception as error:
        # `is_out_of_memory` tests for GPU memory. With `host`, it tests for main memory too.
        lacks_any_memory = is_out_of_memory(error, host=True)
        lacks_gpu_memory = is_out_of_memory(error)
        if lacks_any_memory and not lacks_gpu_memory:
            text = f"main memory ran out; {_memory_advice(algorithm)}"
            raise hook_error(algorithm, hook, text) from error
        raise


def _memory_advice(algorithm: Part) -> str:
    """Advise lowering the algorithm's integer settings that exceed their defaults.

    The setting with the largest ratio to its default is named first.
    """
    fields = type(algorithm).model_fields
    ratios = {}
    for name, value in vars(algorithm).items():
        default = fields[name].default if name in fields else None
        if type(value) is int and type(default) is int and value > default:
            ratios[f"algorithm.{name}={value}"] = value / max(1, default)
    settings = " or ".join(sorted(ratios, key=lambda setting: ratios[setting], reverse=True))
    return f"lower {settings}" if settings else "use smaller tensors, or a smaller model"


def suggest_member(error: Exception) -> None:
    """Add the closest member of a client or server to the error about a misspelled one."""
    if not (isinstance(error, AttributeError) and isinstance(error.obj, Party) and error.name):
        return
    party = "client" if isinstance(error.obj, Client) else "server"
    members = {name: f"{party}.{name}" for name in dir(error.obj) if not name.startswith("_")}
    # Without a central server, each client has its own `Server` object, which offers the members of
    # that client as `server.client`.
    if party == "server" and not error.obj.config.regime.server:
        client_members = (name for name in dir(Client) if not name.startswith("_"))
        members = {name: f"server.client.{name}" for name in (*client_members, "id")} | members
    for name in difflib.get_close_matches(error.name, members, n=1, cutoff=0.75):
        error.args = (f"{party}.{error.name} does not exist; did you mean {members[name]}?",)
