"""Invalid input gives exit status 2 and one line with the key, the value and the remedy."""

import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from fedscale.cli.main import cli
from fedscale.config import ConfigError
from fedscale.sweep.execution import admission
from fedscale.sweep.options import BAD_INPUT, run_command
from tests.support import records


@pytest.fixture(autouse=True)
def no_cluster(monkeypatch, tmp_path):
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))  # ignore clusters that other tests started


BAD = {
    "unknown method": (["dfrosty"], "method=dfrosty", "dfrost"),
    "unknown key": (["dfrost", "merge.epsilom=0.1"], "merge.epsilom=0.1", "merge.epsilon"),
    "key without its part": (["dfrost", "epsilon=0.1"], "epsilon=0.1", "merge.epsilon"),
    "not key=value": (["dfrost", "merge.epsilon"], "merge.epsilon", "key=value"),
    "empty key": (["dfrost", "=3"], "=3", "key=value"),
    "key twice": (["dfrost", "rounds=3", "rounds=4"], "rounds=4", "twice"),
    "no round": (["dfrost", "rounds=0"], "rounds=0", "at least 1"),
    "score of a cycle without mixing": (
        ["ssdfl", "regime.clustering=cycle", "regime.tau_r=0"],
        "regime.tau_r=0",
        "at least 1",
    ),
    "fewer test images than classes": (
        ["dfrost", "data.test_size=5"],
        "data.test_size=5",
        "at least 10",
    ),
    "fewer training images than classes": (
        ["dfrost", "data.train_size=5", "data.clients=4"],
        "data.train_size=5",
        "at least 10",
    ),
    "epsilon zero": (["dfrost", "merge.epsilon=0"], "merge.epsilon=0", "greater than 0"),
    "epsilon negative": (["dfrost", "merge.epsilon=-1"], "merge.epsilon=-1", "greater than 0"),
    "epsilon infinite": (["dfrost", "merge.epsilon=inf"], "merge.epsilon=inf", "finite"),
    "epsilon text": (["dfrost", "merge.epsilon=small"], "merge.epsilon=small", "number"),
    "epsilon empty": (["dfrost", "merge.epsilon="], "merge.epsilon=", "number"),
    "lambda negative": (["dfrost", "merge.lam=-0.1"], "merge.lam=-0.1", "0"),
    "sigma2 zero": (["dfrost", "merge.sigma2=0"], "merge.sigma2=0", "greater than 0"),
    "no merge steps": (["dfrost", "merge.steps=0"], "merge.steps=0", "1"),
    "unknown merge": (["dfrost", "merge.name=mode"], "merge.name=mode", ", mean,"),
    "unknown start": (["dfrost", "merge.start=zero"], "merge.start=zero", "'previous'"),
    "anneal upwards": (
        ["dfrost", "merge.schedule=anneal", "merge.epsilon=2"],
        "merge.epsilon_init=1",
        "at least",
    ),
    "anneal with an early stop": (
        ["dfrost", "merge.schedule=anneal", "merge.tolerance=0.1"],
        "merge.tolerance=0.1",
        "must be 0",
    ),
    "NaN learning rate": (["dfrost", "local.lr=nan"], "local.lr=nan", "finite"),
    "negative learning rate": (["dfrost", "local.lr=-1"], "local.lr=-1", "greater than 0"),
    "momentum one": (
        ["dfedavgm_pt", "optimizer.momentum=1"],
        "optimizer.momentum=1",
        "less than 1",
    ),
    "batch size zero": (["dfrost", "local.batch_size=0"], "local.batch_size=0", "1"),
    "epochs fraction": (["dfrost", "local.epochs=1.5"], "local.epochs=1.5", "integer"),
    "unknown optimizer": (
        ["dfrost", "optimizer.name=lion"],
        "optimizer.name=lion",
        "use one of adam,",
    ),
    "degree times clients odd": (
        ["dfrost", "graph.degree=3", "data.clients=21"],
        "graph.degree=3",
        "even",
    ),
    "degree too large": (["dfrost", "graph.degree=20"], "graph.degree=20", "7"),
    "unknown graph": (["dfrost", "graph.name=star"], "graph.name=star", ", ring,"),
    "link drop one": (["dfrost", "graph.link_drop=1"], "graph.link_drop=1", "less than 1"),
    "participation zero": (
        ["dfrost", "regime.participation=0"],
        "regime.participation=0",
        "than 0",
    ),
    "probability above one": (
        ["dfrost", "graph.name=erdos_renyi", "graph.probability=1.5"],
        "graph.probability=1.5",
        "1",
    ),
    "more clients than samples": (
        ["dfrost", "data.clients=400", "data.train_size=40", "data.partition=dirichlet"],
        "data.clients=400",
        "clients per source dataset",
    ),
    "more clients than iid samples": (
        ["dfrost", "data.partition=iid", "data.clients=2000", "data.train_size=40"],
        "data.clients=2000",
        "160",
    ),
    "fewer clients than domains": (["dfrost", "data.clients=2"], "data.clients=2", "4 domains"),
    "too many labels": (
        ["dfrost", "data.partition=labels_per_client", "data.labels_per_client=11"],
        "data.labels_per_client=11",
        "10",
    ),
    "alpha zero": (
        ["dfrost", "data.partition=dirichlet", "data.alpha=0"],
        "data.alpha=0",
        "greater than 0",
    ),
    "unknown dataset": (["dfrost", "data.name=imagenet"], "data.name='imagenet'", "offline"),
    "unknown partition": (["dfrost", "data.partition=odd"], "data.partition=odd", ", extreme,"),
    "negative seed": (["dfrost", "seed=-1"], "seed=-1", "0"),
    "huge seed": (["dfrost", f"seed={2**63}"], f"seed={2**63}", str(2**62)),
    "no rounds": (["dfrost", "rounds=0"], "rounds=0", "1"),
    "no prompts": (["dfrost", "prompts.count=0"], "prompts.count=0", "at least 1"),
    "unknown backbone": (["dfrost", "backbone.name=resnet"], "backbone.name=resnet", ", nano,"),
    "weights not there": (
        ["dfrost", "backbone.weights=/nowhere/w.safetensors"],
        "/nowhere/w.safetensors",
        "backbone.weights",
    ),
    "unknown precision": (["dfrost", "precision=float8"], "precision=float8", "'bfloat16'"),
    "negative workers": (["dfrost", "workers=-1"], "workers=-1", "0"),
    "more workers than clients": (["dfrost", "workers=13"], "workers=13", "8"),
    "more workers than processors": (
        ["dfrost", "workers=8", "cpus_per_worker=1000"],
        "workers=8",
        "CPUs",
    ),
    "layout keys disagree": (
        ["dfrost", "workers=2", "clients_per_worker=1"],
        "clients_per_worker=1",
        "8",
    ),
    "no clients per worker": (
        ["dfrost", "clients_per_worker=0"],
        "clients_per_worker=0",
        "auto",
    ),
    "one and a half GPUs": (["dfrost", "gpus_per_worker=1.5"], "gpus_per_worker=1.5", "1/k"),
    "share of a GPU that is not there": (
        ["dfrost", "workers=1", "gpus_per_worker=999"],
        "gpus_per_worker=999",
        "GPU",
    ),
    "clusters on a graph that is redrawn": (
        ["ssdfl", "graph.resample=true"],
        "graph.resample=True",
        "False",
    ),
    "no training in a cycle": (["ssdfl", "regime.tau_a=0"], "regime.tau_a=0", "1"),
    "unknown rule": (["ssdfl", "regime.clustering=best"], "regime.clustering=best", "'paper'"),
    "an unknown key": (["ssdfl", "regime.rule=literal"], "regime.rule=literal", "unknown key"),
    "another rule's key": (["fedavg", "local.mu=0.1"], "local.mu=0.1", "local.name=fedprox"),
    "part of the devices in a cycle": (
        ["ssdfl", "regime.participation=0.5"],
        "regime.participation=0.5",
        "belongs to regime.name=gossip or server",
    ),
    "links that fail twice": (["stc", "graph.link_drop=0.1"], "graph.link_drop=0.1", "must be 0"),
    "mixed devices with a moment of Adam": (
        ["ssdfl", "optimizer.beta1=0.5"],
        "optimizer.beta1=0.5",
        "belongs to optimizer.name=adam",
    ),
    "mixed devices with one momentum": (
        ["ssdfl", "optimizer.momentum=0.5"],
        "optimizer.momentum=0.5",
        "belongs to optimizer.name=sam or sgd",
    ),
    "mixed devices that remember": (
        ["ssdfl", "optimizer.carry=true"],
        "optimizer.carry=True",
        "set optimizer.carry=False",
    ),
    "transport of a CNN": (["ssdfl", "merge.name=ot"], "merge.name=ot", "skills"),
    "transport in cycles": (
        ["ssdfl", "backbone.name=nano", "merge.name=ot"],
        "merge.name=ot",
        "gossip",
    ),
    "statistics in cycles": (
        ["ssdfl", "backbone.name=nano", "head.name=ridge"],
        "head.name=ridge",
        "trained",
    ),
    "statistics before training ends": (
        ["fedopal_gossip", "regime.train_rounds=2"],
        "regime.train_rounds=2",
        "must be 1",
    ),
    "odd channels": (["ssdfl", "backbone.channels=8,16"], "backbone.channels=8,16", "pattern"),
    "a pool smaller than a choice": (
        ["dfrost_pp", "prompts.pool=5"],
        "prompts.pool=5",
        "prompts.count=10",
    ),
    "a limit below the start": (["pfpt_dec", "merge.limit=2"], "merge.limit=2", "8"),
    "negative ridge": (["fedopal", "head.lam=-1"], "head.lam=-1", "0"),
    "closed form of a CNN": (["afl", "backbone.name=cnn"], "head.name=ridge", "name=nano"),
    "prompts of a CNN": (["fedopal", "backbone.name=cnn"], "backbone.name=cnn", "transformer"),
    "mixtures without a server": (
        ["fedpft", "regime.name=gossip"],
        "head.name=fedpft",
        "server",
    ),
    "distilling prompts": (["fedavg_oneshot", "merge.name=dense"], "merge.name=dense", "cnn"),
    "a second pass of trained heads": (
        ["fedavg_oneshot", "regime.restat=true"],
        "regime.restat=True",
        "ridge",
    ),
    "few clients in a small world": (
        ["dfrost", "graph.name=watts_strogatz", "data.clients=3", "data.partition=iid"],
        "data.clients=3",
        "more than 3",
    ),
    "radius of SAM": (["dfedsam_pt", "optimizer.rho=0"], "optimizer.rho=0", "greater than 0"),
    "a setting of another part": (
        ["dpsgd_pt", "merge.epsilon=0.1"],
        "merge.epsilon=0.1: merge.name=mean",
        "epsilon belongs to merge.name=barycenter or ot",
    ),
    "a setting of a slot without use": (
        ["fedavg", "graph.degree=3"],
        "graph.degree=3",
        "regime.name=server has no use for graph",
    ),
    "a slot's name alone": (["dfrost", "merge=mean"], "merge=mean", "merge.name"),
    "a key in the wrong slot": (["dfrost", "local.rho=1"], "local.rho=1", "mean optimizer.rho?"),
    "a part in no file": (
        ["dfrost", "merge.name=/nowhere/x.py:Mine"],
        "merge.name=/nowhere/x.py:Mine",
        "No such file",
    ),
    "method by another way": (["dfrost", "method=ssdfl"], "method=ssdfl", "dfrost"),
    "scale by another way": (["dfrost", "scale=paper"], "scale=paper", "offline"),
    "too many steps": (
        ["ssdfl", "rounds=60000", "regime.tau_r=1"],
        "rounds=60000",
        "at most 99999",
    ),
    "a million clients and one": (
        ["dfrost", "data.clients=1000001"],
        "data.clients=1000001",
        "1000000",
    ),
    "infinitely many GPUs": (["dfrost", "gpus_per_worker=1e999"], "gpus_per_worker=1e999", "10000"),
    "hardly a GPU": (["dfrost", "gpus_per_worker=1e-400"], "gpus_per_worker=1e-400", "1/k"),
    "a graph that is never connected": (
        ["dfrost", "graph.degree=1", "graph.connect=resample"],
        "graph.connect=resample",
        "bridge",
    ),
    "a network that is never connected": (
        ["ssdfl", "graph.probability=1e-9", "graph.connect=resample"],
        "graph.connect=resample",
        "bridge",
    ),
    "too few samples for all": (
        ["dfrost", "data.partition=dirichlet", "data.min_size=300"],
        "data.clients=8",
        "data.min_size=250",
    ),
    "port of odd digits": (
        ["dfrost", "workers=1", "--address", "localhost:²"],
        "address=localhost:²",
        "host:port",
    ),
    "no results": (["dfrost", "--results", ""], "results=", "a folder or a URI"),
    "results of nobody": (
        ["dfrost", "--results", "~nobody-here/x"],
        "~nobody-here/x",
        "no such user",
    ),
    "results that only this process sees": (
        ["dfrost", "--results", "fsspec+memory://x"],
        "fsspec+memory://x",
        "object-store URI",
    ),
    "results of an unknown protocol": (
        ["dfrost", "--results", "fsspec+nope://x"],
        "fsspec+nope://x",
        "",
    ),
    "results that look like markup": (
        ["dfrost", "--results", f"{__file__}/[red]x[/red]"],
        "[red]x[/red]",
        "",
    ),
    "results that are not UTF-8": (["dfrost", "--results", "a\udcff"], "a?", "UTF-8"),
    "unknown scale": (["dfrost", "--scale", "huge"], "scale=huge", "offline"),
    "unknown flag": (["dfrost", "--fast"], "--fast", ""),
    "no method": ([], "METHOD", ""),
    "address nonsense": (["dfrost", "workers=1", "--address", "here"], "address=here", "host:port"),
    "nobody at the address": (
        ["dfrost", "workers=1", "--address", "127.0.0.1:1"],
        "address=127.0.0.1:1",
        "no cluster",
    ),
    "results under a file": (
        ["dfrost", "--results", f"{__file__}/x"],
        "test_bad_input.py/x",
        "Not a directory",
    ),
    "results of no filesystem": (["dfrost", "--results", "ftp://x/y"], "results=ftp://x/y", ""),
}


@pytest.mark.parametrize("case", BAD)
def test_one_line_and_status_2(case, capsys):
    arguments, names, allowed = BAD[case]
    assert run_command(cli, ["run", *arguments]) == BAD_INPUT
    out, err = capsys.readouterr()
    assert out == ""
    assert err.count("\n") == 1 and err.startswith("error: ")
    assert names in err and allowed in err
    assert "Traceback" not in err


@pytest.mark.parametrize(
    ("place", "flags", "message"),
    [
        (".", ["--sweep", "../s/runs"], "no sweep '../s/runs'.* available sweeps: s"),
        (".", ["--sweep", "t"], "no sweep 't'.* available sweeps: s"),
        ("s", ["--sweep", "t"], "pass its parent folder"),
    ],
)
def test_reporting_an_unknown_sweep_gives_one_line(place, flags, message, tmp_path, capsys):
    records.write(tmp_path, "s", records.config())
    assert run_command(cli, ["report", str(tmp_path / place), *flags]) == BAD_INPUT
    out, err = capsys.readouterr()
    assert out == "" and err.count("\n") == 1 and re.search(message, err)


def test_reporting_a_missing_folder_gives_one_line(tmp_path, capsys):
    assert run_command(cli, ["report", str(tmp_path / "none")]) == BAD_INPUT
    out, err = capsys.readouterr()
    assert out == "" and err.count("\n") == 1 and "none" in err


def test_at_least_thirty_invalid_inputs_are_covered():
    assert len(BAD) >= 30


@pytest.mark.slow
def test_bad_input_as_a_user_types_it_starts_no_ray():
    code = (
        "import sys; from fedscale.cli.main import cli;"
        "from fedscale.sweep.options import run_command;"
        "status = run_command(cli, ['run', 'dfrost', 'merge.epsilon=0', 'workers=2']);"
        "print('ray' in sys.modules, 'torch' in sys.modules, status)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.stdout.split() == ["False", "False", "2"]
    assert done.stderr.count("\n") == 1


def test_a_local_results_folder_is_refused_on_a_cluster():
    def check(nodes, **keys):
        request = SimpleNamespace(**{"results": "results", "shared_path": False, **keys})
        admission._check_shared(SimpleNamespace(request=request), nodes)

    check(1)
    check(3, results="s3://bucket/results")
    check(3, shared_path=True)
    with pytest.raises(ConfigError, match=r"^results=results: .* may have 3 nodes; use a URI"):
        check(3)


@pytest.mark.slow
def test_a_full_output_device_gives_one_line():
    code = "from fedscale.cli.main import main; main()"
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [sys.executable, "-c", code, "run", "dfrost", "--dry-run"],
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
        )
    assert done.returncode == 1 and done.stderr == "error: No space left on device\n"


SMALL = ("data.train_size=10", "data.test_size=10")


@pytest.mark.slow_except("words0-*", "words5-*", "words10-*")
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("ssdfl", "data.clients=4", "graph.name=complete", *SMALL), "data.labels_per_client=3"),
        (("fedpft", *SMALL), "needs more than 10 samples"),
        (("dense", "local.batch_size=1"), "local.batch_size=1: "),
        (("coboosting", "local.batch_size=1"), "local.batch_size=1: "),
        (("dense", "merge.head=local"), "merge.head=local: "),
        (("fedavg", "diagnostics=true"), "diagnostics=True: there is nothing to record"),
        (("dfrost", "backbone.weights=random", f"backbone.sha256={'0' * 64}"), "backbone.sha256="),
        (("dfrost", f"backbone.sha256={'0' * 64}"), "backbone.sha256="),
        (("dfrost", "backbone.weights=/dev/zero"), "neither a file nor a folder"),
        (("dfrost", "case=\udcff"), "case='\\udcff'"),
        (("dfrost", "case=a\nb"), "case='a\\nb'"),
        (("dfrost", "backbone.weights=a\nb"), "backbone.weights"),
        (("dfrost", "workers=0", "--address", "garbage"), "address=garbage"),
        (("dfrost", "workers=0", "--results", "s3://"), "no bucket"),
        (("dfrost", "workers=0", "--results", "gs:///"), "gs:///"),
    ],
)
def test_unusual_invalid_input_gives_one_line(words, message, capsys):
    assert run_command(cli, ["run", *words]) == 2
    err = capsys.readouterr().err
    assert message in err and err.startswith("error: ") and err.count("\n") == 1


def test_num_samples_without_a_search_is_refused(capsys):
    assert run_command(cli, ["sweep", "dfrost", "--num-samples", "5", "--dry-run"]) == 2
    assert "--num-samples 5: applies only to searches" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("dpsgd_pt", "merge.epsilon=0.01..1"), "epsilon belongs to merge.name=barycenter or ot"),
        (("dfrost", "merge.epsilon=0.1..inf"), "merge.epsilon=0.1..inf: invalid range"),
        (("dfrost", "merge.epsilon=-1..1"), "merge.epsilon=-1: input should be greater than 0"),
        (("dfrost", "merge.epsilon=0.1..1", "regime.tau_a=2"), "regime.tau_a=2"),
    ],
)
def test_an_invalid_search_space_gives_one_line(words, message, capsys):
    assert run_command(cli, ["sweep", *words, "--search", "optuna", "--dry-run"]) == BAD_INPUT
    err = capsys.readouterr().err
    assert message in err and err.count("\n") == 1


def test_a_closed_standard_output_is_no_traceback(monkeypatch):
    monkeypatch.setattr("sys.stdout", None)
    assert run_command(cli, ["data", "list"]) == 0
