"""Check, train and report the runs of some of a paper's tables and figures.

An `Item` is one table or figure, and each of its cells is a configuration that runs with several
seeds. `Reproduction.run` estimates the cost of the chosen items, trains their runs as one sweep,
and writes the paper's report.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from fedscale.cluster import sessions
from fedscale.config import ConfigError, RunConfig
from fedscale.core.durations import DAY, format_duration
from fedscale.papers.report import document, tables, trials, verdict_tables
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.results import Results
from fedscale.papers.reproduce import overview
from fedscale.report.build import terminal
from fedscale.report.table.fitting import print_table
from fedscale.store.io import files
from fedscale.sweep.estimates import downloads, operations, storage
from fedscale.sweep.estimates.schedule import Wave
from fedscale.sweep.execution import running
from fedscale.sweep.options import FAILED
from fedscale.sweep.output.counting import counted
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.planning.request import Request
from fedscale.sweep.sweep import Sweep

MAX_DAYS = 14
"""Longer work is refused, because it usually means that a machine lacks the intended GPUs."""
SUBFOLDER = "reproduce"
"""A paper's many runs are saved in this subfolder, which `fedscale report results` omits."""


class Reproduction:
    """One invocation of `fedscale reproduce` for a paper."""

    def __init__(self, experiments: Experiments, request: Request) -> None:
        """Check the command's settings, and load the results that are already stored.

        Args:
            experiments: The runs of the whole paper at one scale.
            request: The options of the command.
        """
        self.experiments = experiments
        self.items = experiments.chosen_items
        self.console = terminal()

        # The runs are saved in the folder ROOT/reproduce/NAME, where ROOT is `--results`.
        self.root = files.absolute_path(request.results)
        # A file:// URI implies --shared-path: all cluster nodes can access the folder.
        is_shared = request.shared_path or request.results.startswith("file://")
        subfolder = files.join(self.root, SUBFOLDER)
        self.request = replace(request, results=subfolder, shared_path=is_shared)
        self.folder = files.join(self.request.results, self.experiments.name)

        self.experiments.check_overrides(self.items)
        # Listing the report's cells raises a ConfigError for an invalid one before training.
        self.experiments.reported_cells()
        self.results = Results.load(self.experiments, self.folder)

    def show(self) -> operations.Hardware:
        """Print the items' cost and status, and return the hardware that the cost refers to."""
        first = self.items[0]
        # The configuration of the first cell stands for all runs.
        example = self.experiments.cell(first, first.positions[0]).config
        hardware = operations.Hardware.at(sessions.resolve(self.request.address), example)
        self.console.print(overview.table(self.results, self.items, hardware, self.request.workers))
        if untuned := trials.untuned_rows(self.experiments.paper, self.experiments.scale):
            self._say(f"not yet tuned on validation data at this scale: {', '.join(untuned)}")
        return hardware

    def run(self) -> int:
        """Do what the options ask for, and return the exit status."""
        pending = self.results.pending(self.items)  # the configurations of the incomplete runs
        if not self.request.train:  # Only report the completed runs.
            for path in self._report():
                self._say(f"wrote:   {files.display_path(path)}")
            return 0
        if self.request.dry_run:
            self._preview(pending)
            return 0
        # `--download` is used on a login node without GPUs, so the time limit does not apply to it.
        if self.request.download:
            unavailable_ids = self._download(pending)
            return FAILED if unavailable_ids else 0

        hardware = self.show()
        if refusal := self._refusal(hardware):
            raise ConfigError(refusal)
        self._announce_needs(pending)
        return self._train()

    def _preview(self, pending: Sequence[RunConfig]) -> None:
        """Print what training would cost and download, and whether it would be refused."""
        hardware = self.show()
        refusal = self._refusal(hardware)
        self._announce_needs(pending)
        if refusal:
            self._say(refusal)
        else:
            self._say(f"results would be saved in {files.display_path(self.folder)}")

    def _announce_needs(self, runs: Sequence[RunConfig]) -> None:
        """Print what `runs` will download and store, with a warning if the disk has less room."""
        for line in downloads.pending(runs):
            self._say(line)
        for line in storage.describe([Wave(run, 1) for run in runs], self.folder):
            self._say(line)

    def _refusal(self, hardware: operations.Hardware) -> str:
        """Return the error message if the pending runs would take too long, and otherwise ""."""
        seconds = overview.seconds_left(self.results, self.items, hardware, self.request.workers)
        if seconds is None or seconds <= MAX_DAYS * DAY:
            return ""
        return (
            f"--scale {self.request.scale}: the runs would take about "
            f"{format_duration(seconds)} on {hardware}, and the limit is {MAX_DAYS} days; "
            "use --scale cpu or offline, fewer tables or --seeds, or more GPUs"
        )

    def _download(self, runs: Sequence[RunConfig]) -> set[str]:
        """Download and load all data and weights; return the IDs of the `runs` that lack some.

        Raises:
            ConfigError: All of the runs lack something.
        """
        from fedscale.engine.problems import load_problem, problem_key

        errors = {}
        # A problem is a dataset together with pretrained weights, and many runs share one.
        distinct_runs = {problem_key(run): run for run in runs}
        for key, run in distinct_runs.items():
            subject = f"{run.data.name} with {run.backbone.as_setting}"
            try:
                load_problem(run)
                self._say(f"ready: {subject}")
            except ConfigError as error:
                errors[key] = error
                self._say(f"unavailable: {subject}: {error}")
        if errors and len(errors) == len(distinct_runs):
            raise next(iter(errors.values()))
        return {run.run_id for run in runs if problem_key(run) in errors}

    def _train(self) -> int:
        """Train the items' runs whose data and weights are available; return the exit status."""
        runs = list(self._runs())
        plan = self._checked_plan(runs)
        # `results.values` holds the results of the completed runs by run ID.
        pending = [run for run in runs if run.run_id not in self.results.values]
        skipped_ids = self._download(pending)
        # The plan was checked with all runs, before any download. `set_grid` now replaces its
        # (run, label) pairs with those of the runs that can start.
        plan.set_grid([(run, "") for run in runs if run.run_id not in skipped_ids])
        status = running.run(plan)  # 0 on success
        if skipped_ids:
            self._say(
                f"{len(skipped_ids)} runs were skipped, because their data or weights are "
                "unavailable (see above); the same command runs them once these are in place"
            )
            return status or FAILED
        return status

    def _checked_plan(self, runs: Sequence[RunConfig]) -> Plan:
        """Return the plan of a sweep of `runs`, after checking its hardware and results folder."""
        distinct_methods = dict.fromkeys(run.method for run in runs)
        # When the sweep ends, it calls `report` instead of writing its default tables and figures,
        # and prints `advice` as a follow-up command.
        sweep = Sweep(
            distinct_methods,
            name=self.experiments.name,
            metric=str(self.experiments.paper.settings["measure"]),
            advice=self._overview_command(),
            report=lambda *_: self._report(),
        )
        address = sessions.resolve(self.request.address)
        # `Plan.make` expands a grid of settings, which these runs do not form, so the plan is built
        # directly. Its argument `grid` lists (run, label) pairs. Only the named baselines of a
        # sweep have a label, and there are none here.
        plan = Plan(
            sweep,
            self.request,
            base=runs[0],
            space=None,
            address=address,
            grid=[(run, "") for run in runs],
        )
        # A sweep normally warns that saved runs with other settings will appear in its tables. A
        # paper's report shows only the runs of its own cells, so that warning would be wrong.
        plan._reports_other_runs = False
        plan._preflight()  # This checks the CPUs and GPUs.
        plan.check_storage()
        return plan

    def _runs(self) -> Iterator[RunConfig]:
        """Yield each run of the chosen items once, with its seed."""
        experiments = self.experiments
        # A run's `case` is a label in the results. It names the report's first item that uses the
        # run, so the items are visited in reverse and earlier ones overwrite later ones.
        case_by_run_id = {}
        for item in reversed(experiments.reported_items):
            for run_id in experiments.runs([item]):
                case_by_run_id[run_id] = item.name
        # `counted` yields its items unchanged, and shows the progress.
        for run_id, (config, seed) in counted(experiments.runs(self.items).items(), "planning"):
            changes = {
                "seed": seed,
                "case": case_by_run_id[run_id],
                "workers": self.request.workers,
            }
            yield config.replace(changes)

    def _overview_command(self) -> str:
        """Return the command that shows the items' cost and status without training."""
        results = files.display_path(self.root)
        option = "" if results == "results" else f" --results {shlex.quote(results)}"
        return f"{self.experiments.command}{option} --dry-run"

    def _report(self) -> list[str]:
        """Print the chosen tables and their verdicts, and write the paper's whole report.

        Return the paths of the written files.
        """
        results = Results.load(self.experiments, self.folder)  # Training may have added results.
        self._print_tables(results)
        track = partial(counted, activity="writing the report", unit="items")
        return document.write(results, files.join(self.folder, self.experiments.report_name), track)

    def _print_tables(self, results: Results) -> None:
        shown = [
            replace(tables.item_table(results, item), title=item.title)
            for item in self.items
            if item.kind == "table"
        ]
        # A verdict says whether the results support one of the paper's claims.
        shown.append(verdict_tables.verdict_table(results, self.items))
        shown.append(verdict_tables.rival_table(results, self.items))
        for table in shown:
            if table.rows:
                print_table(self.console, table)

    def _say(self, line: str) -> None:
        self.console.print(line, soft_wrap=True, markup=False, emoji=False)
