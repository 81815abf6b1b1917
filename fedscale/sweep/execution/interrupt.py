"""Signal handling: the first Ctrl-C or SIGTERM stops a sweep gracefully, the second immediately.

Closing the terminal also stops it gracefully, unless it was started with `nohup`.
"""

from __future__ import annotations

import atexit
import os
import re
import shlex
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from types import FrameType

from rich.console import Console

from fedscale.core.credentials import without_credentials
from fedscale.core.signals import deferred_interrupt, signal_handlers
from fedscale.store.history.invocation import typed_arguments

STOPPED = 130
"""Exit status of an interrupted sweep; the shell convention for SIGINT."""


SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""Signals that stop a sweep: Ctrl-C, preemption by a scheduler or cloud, and a closed terminal."""


class StopHandler:
    """Stops a running sweep when it receives Ctrl-C, SIGTERM or SIGHUP.

    During training, the first signal asks Ray Tune (through SIGUSR1) to shut down its trials
    cleanly, and a second signal stops immediately. Saved results are kept in both cases.
    """

    def __init__(self, console: Console) -> None:
        self.console = console
        self.requested = False
        """Whether any of the `SIGNALS` has arrived."""
        # A Ctrl-C during interpreter shutdown must not change the exit status.
        atexit.register(signal.signal, signal.SIGINT, signal.SIG_IGN)

    @contextmanager
    def immediate(self) -> Iterator[None]:
        """Raise KeyboardInterrupt on Ctrl-C, SIGTERM or SIGHUP inside a `with` block.

        The signal is also remembered, so that `check` can raise the exception again if a library
        has swallowed it.
        """
        with signal_handlers(dict.fromkeys(SIGNALS, self._stop_immediately)):
            yield

    def _stop_immediately(self, number: int, frame: FrameType | None) -> None:
        # When the terminal closes, both it and the shell send SIGHUP, so a repetition is ignored.
        if self.requested and number == signal.SIGHUP:
            return
        self.requested = True
        raise KeyboardInterrupt

    def check(self) -> None:
        """Raise KeyboardInterrupt if the sweep has received Ctrl-C or a termination signal."""
        if self.requested:
            raise KeyboardInterrupt

    @contextmanager
    def graceful(self) -> Iterator[None]:
        """Inside a `with` block, let Ctrl-C or SIGTERM shut down Ray Tune's trials cleanly.

        A second signal raises KeyboardInterrupt immediately.
        """
        # With this variable, Tune leaves Ctrl-C to this class. It still installs a handler for
        # SIGUSR1 when it starts, and shuts down its trials on that signal.
        os.environ["TUNE_DISABLE_SIGINT_HANDLER"] = "1"
        # Until then, SIGUSR1 is ignored, because its default action would end the process.
        handlers = {signal.SIGUSR1: signal.SIG_IGN, **dict.fromkeys(SIGNALS, self._stop_gracefully)}
        with signal_handlers(handlers):
            yield

    def _stop_gracefully(self, number: int, frame: FrameType | None) -> None:
        """Pass the first signal on to Tune as SIGUSR1; raise KeyboardInterrupt on a second one."""
        if self.requested and number == signal.SIGHUP:  # A closing terminal causes two of these.
            return
        if self.requested:
            raise KeyboardInterrupt
        self.requested = True
        has_tune_started = signal.getsignal(signal.SIGUSR1) is not signal.SIG_IGN
        if not has_tune_started:  # There are no trials to shut down.
            raise KeyboardInterrupt
        with deferred_interrupt():  # Rich would print an interrupted line again.
            self.console.print("stopping gracefully (press Ctrl-C again to stop immediately) ...")
        signal.raise_signal(signal.SIGUSR1)


@contextmanager
def keeping_sigterm(session: AbstractContextManager[None]) -> Iterator[None]:
    """Enter a Ray session, and keep the current SIGTERM handler inside the block and after it.

    Ray replaces the handler with one that exits without a message.
    """
    current = {signal.SIGTERM: signal.getsignal(signal.SIGTERM)}
    with (
        signal_handlers(current),  # This restores the current handler after the session has ended.
        session,  # Ray installs its own handler here.
        signal_handlers(current),  # This reinstalls the current handler while the session lasts.
    ):
        yield


def build_resume_command(fresh: bool) -> str:
    """Return the command that resumes the current sweep.

    Args:
        fresh: Keep `--fresh`, because the saved results have not been discarded yet.
    """
    dropped = ["--no-train"]
    if not fresh:
        dropped.append("--fresh")
    words = map(without_credentials, typed_arguments())
    program, *arguments = [word for word in words if word not in dropped]
    # `sys.argv` omits Python's own arguments, so they are reconstructed for each way of starting.
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    if spec and spec.origin == program:  # With `python -m MODULE`, `program` is the module's file.
        python_arguments = ["-m", spec.name.removesuffix(".__main__")]
    elif program == "-c":
        # With `python -c CODE a b`, `sys.argv` is ["-c", "a", "b"]. `sys.orig_argv` has the whole
        # command, and is longer by the number of Python's own arguments, here "-c" and CODE.
        num_python_arguments = len(sys.orig_argv) - len(sys.argv)
        python_arguments = sys.orig_argv[1 : 1 + num_python_arguments]
    elif program == shutil.which("fedscale"):  # The command on PATH needs no interpreter.
        return shlex.join(["fedscale", *arguments])
    else:  # The program is a script.
        python_arguments = [program]
    return qualify_commands(shlex.join(["python", *python_arguments, *arguments]))


def qualify_commands(text: str) -> str:
    """Make the shell commands suggested in `text` work without an activated virtual environment.

    For example, `fedscale report` becomes `.venv/bin/fedscale report` if that folder is not on
    PATH.
    """
    bin_directory, interpreter = os.path.split(sys.executable)
    python_on_path = shutil.which("python")
    is_environment_active = (
        python_on_path and os.path.dirname(os.path.abspath(python_on_path)) == bin_directory
    )
    folder = bin_directory
    if bin_directory.startswith(os.getcwd() + os.sep):
        folder = os.path.relpath(bin_directory)

    def locate(program: str) -> str:
        """Return the words that start `program` in the environment of this interpreter."""
        # The interpreter's folder may lack the program: a system Python may be called python3, and
        # have its scripts elsewhere. Where possible, the interpreter itself is then started.
        is_missing = os.path.isdir(bin_directory) and not shutil.which(program, path=bin_directory)
        if is_missing:
            python = shlex.quote(f"{folder}/{interpreter}")
            replacements = {"python": python, "fedscale": f"{python} -m fedscale.cli"}
            return replacements.get(program, program)
        return program if is_environment_active else shlex.quote(f"{folder}/{program}")

    # A command starts the text, or follows one of the phrases with which messages suggest it, such
    # as "run: " or ", or ". The program `hf` is the command-line client of Hugging Face.
    pattern = r"(?P<phrase>^|, or |run:? `?|alone: )(?P<program>python|fedscale|hf) "
    return re.sub(pattern, lambda match: f"{match['phrase']}{locate(match['program'])} ", text)
