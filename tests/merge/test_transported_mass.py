"""The recorded share of transported mass, and the note that a sweep derives from it."""

import numpy as np
import pandas as pd
import pytest
from scipy.special import softmax

import fedscale as fs
from fedscale.merge.ot import OT
from fedscale.report.notes.transport import notes
from tests.support.tiny_run import KEYS, ONE_DOMAIN, config, finish, orchestrator
from tools.manual.published import resolve_command

pytestmark = pytest.mark.usefixtures("small_transformers")


def reference_share(sets, start, epsilon, lam, steps):
    """Iterate equations (6), (8) and (9), and add up the plan outside each prompt's index."""
    prompts = np.concatenate(sets).astype(float)
    outputs = start
    for _ in range(steps):
        cost = np.square(prompts[:, None] - outputs).sum(-1) / 2
        plan = softmax(-cost / epsilon, axis=1) / len(prompts)
        outputs = plan.T @ prompts / (plan.sum(0)[:, None] + lam)
    return 1 - sum(row[index % len(start)] for index, row in enumerate(plan))


@pytest.mark.parametrize("epsilon", [0.01, 0.2])
def test_the_share_matches_a_reference_on_an_irregular_graph(epsilon):
    expected = []
    degrees = set()

    class Checked(OT):
        columns = ()  # A custom rule need not declare the built-in column.

        def merge(self, neighbourhood):
            starts = neighbourhood.before["prompts"].numpy()
            for weights, start in zip(neighbourhood.weights, starts, strict=True):
                sets = neighbourhood.received["prompts"][weights != 0].numpy()
                degrees.add(len(sets) - 1)
                if len(sets) > 1:
                    expected.append(reference_share(sets, start, epsilon, self.lam, self.steps))
            return super().merge(neighbourhood)

    keys = {"prompts.init": "per_client", "graph.link_drop": 0.6, "local.steps": 1}
    run = finish(orchestrator(config(merge=Checked(epsilon=epsilon), rounds=1, **keys)))
    assert {0, 1, 2} <= degrees and np.mean(expected) > 0.05
    assert run.tables["rounds"][0]["merge_transported"] == pytest.approx(np.mean(expected), 1e-5)


def rounds(shares, spread=0.5, prompts=8, epsilon=0.01, seed=0, error=0.0):
    columns = {
        "run_id": f"run-{epsilon}-{seed}",
        "round": range(1, len(shares) + 1),
        "merge.epsilon": epsilon,
        "merge_transported": shares,
        "prompt_spread": spread,
        "prompt_norm": 2.0,
        "consensus_error": error,
        "prompts_mean": prompts,
    }
    return pd.DataFrame(columns)


def test_one_line_names_both_cases_and_counts_their_runs():
    runs = [rounds([0.1, 0, 0, 0]), rounds([0.1] * 4, seed=1), rounds([0.9], 0, epsilon=0.5)]
    assert notes(pd.concat(runs)) == [
        "note: optimal transport only averaged by index at merge.epsilon=0.01 (1 of 2 runs); it "
        "collapsed the prompts at merge.epsilon=0.5"
    ]


@pytest.mark.parametrize(
    ("collapses", "where"),
    [
        (lambda epsilon, lam: lam == 0.1, "merge.lam=0.1"),
        (lambda epsilon, lam: epsilon + lam > 0.1, "merge.epsilon=0.5 or merge.lam=0.1"),
        (lambda epsilon, lam: epsilon + lam > 0.55, "merge.epsilon=0.5 merge.lam=0.1"),
    ],
)
def test_the_note_names_the_setting_that_explains_a_case(collapses, where):
    runs = [
        rounds([0.5], 0 if collapses(epsilon, lam) else 0.5, epsilon=epsilon, seed=lam).assign(
            **{"merge.lam": lam}
        )
        for epsilon in (0.01, 0.5)
        for lam in (0.001, 0.1)
    ]
    assert notes(pd.concat(runs)) == [f"note: optimal transport collapsed the prompts at {where}"]


@pytest.mark.parametrize("shares", [[0, 0, 0, 0.1], [0.1, 0.1, 0.1, 0], [np.nan] * 4])
def test_there_is_no_note_if_mass_moves_or_was_not_recorded(shares):
    assert notes(rounds(shares)) == []


def test_failed_consensus_is_judged_by_the_last_round():
    errors = [[0, 0.25], [0.25, 1e-4], [0.25, np.nan]]
    runs = [rounds([0.2, 0.2], seed=seed, error=error) for seed, error in enumerate(errors)]
    (line,) = notes(pd.concat(runs))
    assert "no consensus in 1 of 3 runs" in line and "up to 25 %" in line


def test_a_distance_that_averaging_leaves_too_is_no_failed_consensus():
    runs = [rounds([0.2, 0.2], seed=seed, error=error) for seed, error in enumerate([0.004, 0.1])]
    (line,) = notes(pd.concat([*runs, rounds([0, 0], seed=2, error=0.003)]))
    assert "no consensus in 1 of 3 runs" in line


@pytest.mark.parametrize("baseline", [{}, {"merge.name": "mean", "merge_transported": np.nan}])
@pytest.mark.parametrize(("error", "has_consensus"), [(0.002, True), (0.02, False)])
def test_shrunken_prompts_are_compared_by_their_consensus_error(baseline, error, has_consensus):
    shrunken = rounds([0.2, 0.2], error=error).assign(prompt_norm=0.1)
    averaging = rounds([0, 0], seed=1, error=0.003).assign(**baseline)
    text = "".join(notes(pd.concat([shrunken, averaging])))
    assert ("no consensus" not in text) == has_consensus


def test_the_note_says_how_many_runs_do_not_record_their_transport():
    custom = [rounds([np.nan] * 2, seed=seed) for seed in (1, 2)]
    reference = rounds([np.nan] * 2, epsilon=np.nan)
    (line,) = notes(pd.concat([rounds([0, 0]), *custom, reference]))
    assert line.endswith("in all recorded runs; 2 of 3 runs did not record merge_transported")


def test_transport_that_only_averages_is_not_blamed_for_disagreement():
    (line,) = notes(rounds([0, 0], error=0.25))
    assert "consensus" not in line


def test_a_single_prompt_has_not_collapsed():
    (line,) = notes(rounds([0], spread=0, prompts=1))
    assert "collapsed" not in line


def test_the_note_gives_a_range_for_a_search():
    (line,) = notes(pd.concat(rounds([n // 7], epsilon=n / 100) for n in range(1, 9)))
    assert line.endswith("at merge.epsilon=0.01..0.06")


@pytest.mark.slow
def test_a_sweep_prints_the_note_also_for_reused_runs(tmp_path, capsys, without_ray):
    keys = KEYS | ONE_DOMAIN | {"local.steps": 1, "local.prompt_lr": 1e-4}
    for _ in range(2):
        sweep = fs.Sweep("dfrost", grid={"merge.epsilon": (0.001, 100)}, seeds=1, overrides=keys)
        sweep.run(results=str(tmp_path))
        output = " ".join("".join(capsys.readouterr()).split())
        assert "averaged by index at merge.epsilon=0.001" in output
        assert "collapsed the prompts at merge.epsilon=100 " in output


def test_the_paper_grid_has_values_between_averaging_and_collapse():
    plan = resolve_command("fedscale sweep dfrost_eps --scale paper --seeds 0")
    epsilons = sorted(run.merge.epsilon for run, label in plan.grid if not label)
    bound = (6 / (3 * 32**2 + 768)) ** 0.5  # of ViT-B/32's initial prompts
    start = np.random.default_rng(0).uniform(-bound, bound, (10, 768))
    shares = [reference_share([start], start, epsilon, 1e-3, 50) for epsilon in epsilons]
    assert shares[0] < 1e-3 and shares[-1] == pytest.approx(0.9)
    assert sum(1e-3 < share < 0.89 for share in shares) >= 2
