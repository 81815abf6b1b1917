"""Progress display for a sweep: finished runs and rounds, remaining time and best score.

A Ray Tune trial trains one run, and returns a `TrialResult` after each evaluation.
Tune passes every result to `ShowProgress`, which hands it to the `Display`.

The display has three forms of output: a Rich progress bar in a terminal, one updated line in a
notebook, and separate log lines anywhere else. `_show` draws the first two, and `_log` the third.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

from ray import tune
from rich.console import Console
from rich.progress import (
    BarColumn,
    Progress,
    SpinnerColumn,
    TaskProgressColumn,
    TextColumn,
    TimeElapsedColumn,
)

from fedscale.cluster.deaths import Death, describe_death
from fedscale.cluster.output import in_notebook
from fedscale.cluster.unattended import NO_TERMINAL
from fedscale.config import RunConfig
from fedscale.config.rerun import rerun_advice
from fedscale.core.durations import format_clock
from fedscale.report.values import scores
from fedscale.sweep.execution.interrupt import qualify_commands
from fedscale.sweep.execution.result import TrialResult

LOG_INTERVAL_S = 60
"""Minimum seconds between progress lines when output is not a terminal."""
_MAX_ERROR_LENGTH = 300
"""A longer error of a trial is cut, because it is printed once for each of its runs."""


class Display:
    """Shows progress as a live line in terminals and notebooks, and as log lines elsewhere."""

    active: ClassVar[Display | None] = None
    """The display of the sweep that this process is running, if any."""

    def __init__(
        self,
        console: Console,
        rounds: int,
        runs: int,
        metric: str,
        mode: str,
        complete: Callable[[str], None],
    ) -> None:
        """Prepare a display for this many `rounds` and `runs` in total.

        The best score is the largest or smallest value of `metric`, as `mode` ("max" or "min")
        says. `metric` is "" if the runs' tasks have no common metric, and no best score is shown
        then. The function `complete` is called with the ID of each run that completes.
        """
        self.console = console
        self.metric = metric
        self.mode = mode
        self.complete = complete
        self.total_runs = runs
        self.runs = 0
        """The number of runs that have ended."""
        self.total = rounds
        """The number of rounds of all runs together."""
        self.done = 0
        """The number of rounds that have been trained, out of `total`."""
        self.best: float | None = None
        # The sweep's runner replaces the next two functions, which receive every result.
        self.track: Callable[[TrialResult], None] = lambda result: None
        """Tells the experiment trackers about a result."""
        self.observe: Callable[[TrialResult], None] = lambda result: None
        """Tells a Slurm job about the sweep's progress."""
        self.reasons: dict[str, str] = {}
        """Failure reasons by run ID."""
        self.finished: set[str] = set()
        """IDs of the runs that have ended."""
        self.breakpoints = 0
        """The number of runs that failed because they called `breakpoint()` or `input()`."""
        self.notebook = _notebook_line()
        """Shows a text as the notebook's progress line; None outside notebooks."""
        self.bar = Progress(
            SpinnerColumn(),
            TextColumn("{task.description}"),
            BarColumn(bar_width=24),
            TaskProgressColumn(),
            TextColumn("{task.completed:.0f}/{task.total:.0f} rounds"),
            TimeElapsedColumn(),
            TextColumn("{task.fields[left]}"),
            TextColumn("{task.fields[best]}"),
            console=console,
            disable=not console.is_terminal,
        )
        self.task = self.bar.add_task(self._title(), total=rounds, left="", best="starting workers")
        if self.notebook is None and not console.is_terminal:
            console.print(f"{runs} runs, {rounds} rounds in total ...")
        self.started = time.monotonic()
        self._last_overview = self.started
        self._first_result: tuple[float, int] | None = None
        """The time of the first result, and the rounds that were done by then."""

    def _title(self) -> str:
        return f"run {self.runs}/{self.total_runs}"

    def _log(self, text: str) -> None:
        """Print a log line, unless a live progress line is being shown."""
        if self.notebook is None and not self.console.is_terminal:
            self.console.print(f"{self._title()}: {text}", highlight=False)

    def log_overview(self, describe_running: Callable[[], list[str]]) -> None:
        """Once a minute, add the sweep's progress and that of its running runs to the log."""
        is_log = self.notebook is None and not self.console.is_terminal
        if not is_log or time.monotonic() - self._last_overview <= LOG_INTERVAL_S:
            return
        self._log(self._format_progress())
        for line in describe_running():
            self.console.print(f"  {line}", highlight=False)
        self._last_overview = time.monotonic()

    def _format_progress(self) -> str:
        """Format the finished rounds, the elapsed time and the estimated remaining time."""
        text = f"{self.done}/{self.total} rounds"
        if self.done:
            times = (format_clock(time.monotonic() - self.started), self._format_time_left())
            text += f" · {', '.join(filter(None, times))}"
        return text

    def _format_time_left(self) -> str:
        """Format the remaining time at the pace since the first result, or "" if it is unknown."""
        if self.done >= self.total:
            return f"{format_clock(0)} left"
        if self._first_result is None:
            return ""
        first_time, first_rounds = self._first_result
        seconds = time.monotonic() - first_time
        rounds = self.done - first_rounds
        # The time until the first result includes the start of the workers. Parallel runs report
        # in bursts, so the pace counts only once it has been measured for at least as long.
        if not rounds or seconds < first_time - self.started:
            return ""
        return f"{format_clock(seconds / rounds * (self.total - self.done))} left"

    def _show(self, note: str) -> None:
        """Redraw the live progress line. It ends with `note`, which is usually the best score."""
        self.bar.update(
            self.task,
            completed=self.done,
            total=self.total,
            description=self._title(),
            left=self._format_time_left(),
            best=note,
        )
        if self.notebook is not None:
            segments = (self._title(), self._format_progress(), note)
            self.notebook(" · ".join(segment for segment in segments if segment))

    def __enter__(self) -> Display:
        Display.active = self
        self.bar.start()
        self._show("starting workers")
        return self

    def __exit__(self, *_: object) -> None:
        self.bar.stop()
        Display.active = None

    def pruned(self, title: str, runs: int, rounds: int) -> None:
        """Update the progress display after a search has stopped an unpromising trial early.

        The stopped run counts as finished. `runs` and `rounds` are the numbers of runs and training
        rounds that the trial no longer needs; they are subtracted from the totals.
        """
        self.runs += 1
        self.total_runs -= runs
        self.total -= rounds
        text = f"{title}: pruned"
        if runs:
            text += f", skipping {runs} more seeds"
        self._log(text)

    def measured(self, result: TrialResult) -> None:
        """Update the sweep's progress bar and best score with a trial's latest evaluation."""
        latest_score = float(result["score"])
        status = result["status"]
        run_metric = result["metric"]
        has_ended = status != "running"
        # Two searches may propose the same run, which is counted and printed only once.
        is_newly_ended = has_ended and result["run_id"] not in self.finished
        self.observe(result)
        self.track(result)
        if has_ended:
            self._count_ended_run(result)

        scores_are_comparable = bool(self.metric)
        if status == "completed" and scores_are_comparable and self._is_new_best(latest_score):
            self.best = latest_score
        best_text = ""
        if self.best is not None:
            best_text = f"best {scores.format_named(run_metric, self.best)}"
        self.done += result["rounds_done"]
        self._first_result = self._first_result or (time.monotonic(), self.done)
        self._show(best_text)

        if is_newly_ended:
            has_score = status == "completed" and not math.isnan(latest_score)
            outcome = scores.format_named(run_metric, latest_score) if has_score else status
            if best_text:
                outcome += f", {best_text}"
            self._log(f"{result['title']}: {outcome}")

    def _count_ended_run(self, result: TrialResult) -> None:
        """Record the last result of a run that has completed, diverged, failed or been stopped."""
        run_id = result["run_id"]
        self.runs += run_id not in self.finished
        self.finished.add(run_id)
        if result["status"] == "completed":
            self.complete(run_id)
        elif result["status"] == "failed":
            self.reasons[run_id] = result["reason"]

    def _is_new_best(self, score: float) -> bool:
        if not math.isfinite(score):
            return False
        if self.best is None:
            return True
        return score > self.best if self.mode == "max" else score < self.best

    def stopped_at_breakpoint(self, config: RunConfig) -> None:
        """Tell the user how to debug a run that failed at `breakpoint()` or `input()`.

        The run's failure reason gets the command that reruns it in the user's own process. Only
        the first such run is printed right away.
        """
        self.reasons[config.run_id] += f"; {qualify_commands(rerun_advice(config))}"
        if not self.breakpoints:
            self.console.print(f"{config.run_id}: {self.reasons[config.run_id]}", highlight=False)
        self.breakpoints += 1

    def failed(self, trial: Any) -> None:
        """Record a trial that has been given up after repeated node failures."""
        self.runs += 1
        reason = last_error(trial).cause
        run_id = trial.config["run"].run_id
        if run_id not in self.finished:
            self.reasons[run_id] = reason
        self.console.print(f"{self._title()}: failed: {reason}", highlight=False)


def last_error(trial: Any, last_output: str = "") -> Death:
    """Return why a Tune trial has failed most recently, given what it printed last."""
    try:
        errors = Path(trial.error_file).read_text(errors="replace")
    except OSError, TypeError:  # no error file
        return Death("the trial's process died")
    # Tune appends every failure to the file, under a line that starts with "Failure # ".
    last_failure = errors.rpartition("Failure # ")[2]
    if death := describe_death(last_failure, last_output):
        return death
    lines = last_failure.strip().splitlines()[1:]  # skip the failure's number and timestamp
    if not lines:
        return Death("the trial's process died")
    return Death(lines[-1][:_MAX_ERROR_LENGTH])


def _notebook_line() -> Callable[[str], None] | None:
    """Return a function that updates one output line in a notebook; None outside notebooks."""
    if not in_notebook():
        return None
    from IPython.display import display

    handle = display({"text/plain": ""}, raw=True, display_id=True)
    return lambda text: handle.update({"text/plain": text}, raw=True)


class SilentReporter(tune.ProgressReporter):
    """A Ray Tune progress reporter that prints nothing.

    In notebooks, Tune's default reporter would erase fedscale's progress line.
    """

    def should_report(self, trials: list[Any], done: bool = False) -> bool:
        """Return False, so that Ray Tune never prints its status table."""
        return False


class ShowProgress(tune.Stopper):
    """Sends every trial result to the sweep's progress display, and never stops a trial.

    This is a stopper because Ray Tune imports MLflow and Weights & Biases, which takes seconds, as
    soon as it is given any callback.
    """

    def __call__(self, trial_id: str, result: TrialResult) -> bool:  # type: ignore[override]
        """Send a trial's evaluation to the progress display and return False."""
        if Display.active is not None:
            Display.active.measured(result)
            # In a worker, `breakpoint()` and `input()` fail with the message `NO_TERMINAL`.
            if NO_TERMINAL in result["reason"]:
                Display.active.stopped_at_breakpoint(result["config"]["run"])
        return False

    def stop_all(self) -> bool:
        """Return False, so that the sweep continues."""
        return False
