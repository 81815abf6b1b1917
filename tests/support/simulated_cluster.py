"""Run the searches of `--tune` on a simulated cluster, where a function replaces training."""

from itertools import count

from fedscale.sweep.execution.dispatcher import Dispatcher
from fedscale.sweep.tuning import tuning_stage


def simulate(plan, score, slots=1, killed_after=None, in_step=True):
    """Return the runs that end in each unit of time, the newest first.

    Without `in_step`, only the newest run ends at a time, so that the others overtake the oldest.
    """
    dispatcher = Dispatcher(tuning_stage._proposers(plan, print), lambda run: None)
    names, running, waves = map(str, count()), [], []
    while True:
        while len(running) < slots and (run := dispatcher.start(name := next(names))):
            running.append((name, run))
        assert len({run.run_id for _, run in running}) == len(running)
        if not running:
            return waves
        waves.append([])
        for _ in range(len(running) if in_step else 1):
            if sum(map(len, waves)) == killed_after:
                return waves
            name, run = running.pop()
            value = score(run)
            is_pruned = plan.request.prune and dispatcher.report(name, 1, value)
            result = {"done": not is_pruned, "conclusive": value is not None, "score": value}
            dispatcher.finish(name, result)
            waves[-1].append(run)
