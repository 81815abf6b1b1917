"""Benchmark training steps, workers that share a device, and a complete sweep on a GPU.

Command: python benchmarks/gpu.py [--small] [--part NAME] [--out FILE]

The benchmark runs offline in about 15 minutes at most. Each section has its own process and time
limit; failures are reported and the next section starts. With --small or without a GPU, sizes are
tiny and timings are meaningless. CPUs without native bfloat16 use float32.

Sections named after a model time one step of 50 clients × batch 16 × 10 prompts, as in the D-FROST
paper, on random images. Weights that would need a download are random. The gradients of the first
and last client are checked against float64 on the CPU. The variants are:

- loop: one client at a time, with standard PyTorch modules and Adam
- cohort: all clients through `PromptLearner.gradients`; also in a single pass, as a CUDA graph, and
  with deterministic algorithms
- autograd: all clients through standard PyTorch modules; also with torch.compile
- training loop: `local.cohort.train`, which real runs use

A client-round is 2,000 images × 5 epochs (42.9 s in the paper). "of peak" compares with a large
bfloat16 matrix product. "repeats" says whether recomputed gradients are identical.

`distilgpt2` times prompt tuning of a causal language model on 128-token sequences. `workers` trains
one run with 1, 2 and 4 workers on one GPU. `sweep` runs sweeps/dfrost_eps.py, 8 runs at a time.

The exit status is 1 for wrong gradients, 2 for other failures and 0 otherwise.
"""

from __future__ import annotations

import copy
import json
import os
import runpy
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import click
import numpy as np
import torch
import torch.nn.functional as F
from rich.console import Console
from rich.table import Table
from steps import (
    LEARNING_RATE,
    Cohort,
    PlainLoop,
    Problem,
    features,
    flops,
    problem,
    relative_error,
)

import fedscale as fs
from fedscale.cluster import sessions
from fedscale.config import preset
from fedscale.core.payload import Payload
from fedscale.engine.problems import load_problem
from fedscale.local import cohort
from fedscale.local.base import Train
from fedscale.models.prompted.fast import has_native_bfloat16

ROOT = Path(__file__).resolve().parent.parent
GPU = torch.cuda.is_available()
DEVICE = "cuda" if GPU else "cpu"
Row = dict[str, Any]

DINO = "timm:vit_small_patch14_dinov2"
VIT = "timm:vit_base_patch{}_224"
ROUND_STEPS = 5 * 2000 // 16
ALLOWED = {"float32": 1e-3, "bfloat16": 5e-2}
"""Largest relative error of a client's gradients, in norm."""


class Graphed(Cohort):
    """The cohort's gradients, recorded once as a CUDA graph and replayed."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        side_stream = torch.cuda.Stream()
        side_stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side_stream):
            for _ in range(3):
                super().gradients()
        torch.cuda.current_stream().wait_stream(side_stream)
        self.graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(self.graph):
            self.grads = super().gradients()

    def gradients(self) -> Payload:
        """Replay the graph, overwriting the previous gradients."""
        self.graph.replay()
        return self.grads


class Deterministic(Cohort):
    """The cohort step with PyTorch's deterministic algorithms."""

    def gradients(self) -> Payload:
        """Gradients of all clients."""
        torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
        torch.use_deterministic_algorithms(True)
        try:
            return super().gradients()
        finally:
            torch.use_deterministic_algorithms(False)


class Autograd(Cohort):
    """Trains all clients as one batch through standard PyTorch modules."""

    def __init__(self, compiled: bool, setting: Problem, *args: Any) -> None:
        super().__init__(setting, *args)
        self.module = copy.deepcopy(setting.module).to(DEVICE, self.learner.model.dtype)
        self.batch, self.tokens = setting.batch, self.tokens[..., : self.learner.model.width]
        # Inductor compiles too slowly on CPUs for a test.
        backend = "inductor" if GPU else "eager"
        self.compute = torch.compile(self.loss, backend=backend) if compiled else self.loss

    def loss(self, prompts: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor) -> torch.Tensor:
        """Return the sum of the clients' mean cross-entropies."""
        each = prompts.repeat_interleave(self.batch, 0)
        rows = features(self.module, self.tokens, each).unflatten(0, (-1, self.batch))
        logits = torch.baddbmm(bias[:, None], rows, weight.transpose(1, 2))
        return F.cross_entropy(logits.flatten(0, 1), self.labels) * len(bias)

    def gradients(self) -> Payload:
        """Gradients of all clients."""
        leaves = {name: value.detach().requires_grad_() for name, value in self.payload.items()}
        grads = torch.autograd.grad(self.compute(*leaves.values()), list(leaves.values()))
        return Payload(zip(leaves, grads, strict=True))


class Loop(Cohort):
    """fedscale's training loop, timed over several steps."""

    steps = 10

    def step(self) -> None:
        """Train every client on its batch, once per epoch."""
        clients, batch = range(len(self.counts)), self.counts[0]
        cohort.train(
            self.learner,
            self.payload,
            cohort.CohortData(
                self.tokens, self.labels, np.split(np.arange(len(self.rows)), len(clients))
            ),
            Train(lr=LEARNING_RATE, epochs=self.steps, batch_size=batch),
            self.rule,
            seed=0,
            round=1,
            clients=clients,
            active=np.ones(len(clients), dtype=bool),
        )


def plain(setting: Problem, precision: str, chunk: int | None, device: str) -> PlainLoop:
    """Return the plain loop over clients."""
    return PlainLoop(setting, getattr(torch, precision), device)


VARIANTS: dict[str, tuple[str, Callable[..., Any]]] = {
    "loop": ("bfloat16", plain),
    "cohort": ("bfloat16", Cohort),
    "training loop": ("bfloat16", Loop),
    "cohort, float32": ("float32", Cohort),
    "cohort, one pass": ("bfloat16", Cohort),
    "cohort, deterministic": ("bfloat16", Deterministic),
    "cohort, CUDA graph": ("bfloat16", Graphed),
    "autograd": ("bfloat16", partial(Autograd, False)),
    "autograd, compiled": ("bfloat16", partial(Autograd, True)),
}


def synchronize() -> None:
    """Wait for all queued GPU operations."""
    if GPU:
        torch.cuda.synchronize()


def timed(step: Callable[[], object], seconds: float) -> float:
    """Call `step` repeatedly for `seconds` and return its mean duration."""
    for _ in range(2 if seconds else 0):
        step()
    synchronize()
    began, count = time.perf_counter(), 0
    while not count or time.perf_counter() - began < seconds:
        step()
        count += 1
    synchronize()
    return (time.perf_counter() - began) / count


def peak(side: int) -> float:
    """Return the FLOP/s of a large product of random bfloat16 matrices."""
    a, b = (torch.randn(side, side, device=DEVICE).bfloat16() for _ in range(2))
    return 2 * side**3 / timed(lambda: a @ b, 0.5 if GPU else 0)


def memory(step: Callable[[], object]) -> float:
    """Return the additional GPU memory that a step allocates at its peak, in bytes."""
    synchronize()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    step()
    synchronize()
    return float(torch.cuda.max_memory_allocated() - before)


def steps(
    name: str, variants: Sequence[str], small: bool, sides: tuple[int, int] = (0, 0)
) -> Iterator[Row]:
    """Time several variants of one training step.

    Args:
        name: The model name.
        variants: Keys of `VARIANTS`.
        small: Whether to use tiny sizes.
        sides: The image size in normal and small mode; 0 selects the model's default.
    """
    torch.backends.cudnn.allow_tf32 = False  # as workers do
    clients, batch, prompts = (2, 2, 2) if small else (50, 16, 10)
    weights = "pretrained" if name in ("nano", "skills") else "random"
    setting = problem(name, clients, batch, prompts, 40, weights, sides[small])
    ends = [0, clients - 1]
    reference = PlainLoop(setting.only(ends), torch.float64).gradients()
    peak_flops = peak(256 if small else 8192)
    card = torch.cuda.get_device_name() if GPU else "no GPU"
    yield {"variant": f"{card}, torch {torch.__version__}: product", "TFLOP/s": peak_flops / 1e12}
    work = base = 0.0
    for variant in variants:
        precision, make = VARIANTS[variant]
        precision = precision if GPU or has_native_bfloat16() else "float32"
        if make is Graphed and not GPU:
            continue
        row: Row = {"variant": variant}
        try:
            measured = make(
                setting, precision, len(setting.labels) if "pass" in variant else None, DEVICE
            )
            grads, again = (
                Payload({k: v.cpu().double() for k, v in measured.gradients().at(ends).items()})
                for _ in range(2)
            )
            row |= {"error": relative_error(grads, reference), "allowed": ALLOWED[precision]}
            row["repeats"] = all(torch.equal(grads[k], again[k]) for k in grads)
            if variant == "cohort":
                with suppress(Exception):  # a kernel that the counter does not know
                    work = flops(measured.gradients)
            seconds = timed(measured.step, 0 if small else 1.5) / getattr(measured, "steps", 1)
            base = base or seconds
            row |= {"ms/step": 1e3 * seconds, "faster": base / seconds}
            row["s/client-round"] = seconds / clients * ROUND_STEPS
            if isinstance(measured, Cohort):
                row |= {"TFLOP/s": work / seconds / 1e12, "of peak": work / seconds / peak_flops}
            if GPU:
                row["MB/client"] = memory(measured.step) / clients / 1e6
        except Exception as error:
            row["failed"] = f"{type(error).__name__}: {error}".splitlines()[0][:200]
        yield row
        if variant == "cohort":
            size = 2000 * measured.tokens[0, :, : measured.learner.model.width].nbytes
            yield {"variant": "cache of 2,000 images", "MB/client": size / 1e6}
        measured = None
        torch.cuda.empty_cache()


def language_learner(model: Any, precision: str) -> Any:
    """Return the prompt-tuning learner that a run builds for a causal language model."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({"word": 0, "end": 1}, "word"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    data = [f"this is sample number {n}" for n in range(200)], [n % 2 for n in range(200)]
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(folder)
        PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end").save_pretrained(folder)
        run = preset("fedprompt", data=data, **{"backbone.name": f"hf:{folder}"})
        learner = run.backbone.learner(run, load_problem(run), precision, DEVICE)
        _ = learner.shared_model  # Load the weights before the folder is deleted.
    return learner


def texts(small: bool) -> Iterator[Row]:
    """Time a prompt-tuning step of a causal language model, per client and batched."""
    from transformers import GPT2Config, GPT2LMHeadModel

    clients, batch, length, count = (2, 2, 5, 2) if small else (50, 16, 128, 10)
    tiny = {"n_embd": 16, "n_head": 2, "vocab_size": 50}
    config = GPT2Config(n_layer=1 if small else 6, **(tiny if small else {}))
    torch.manual_seed(0)
    model = GPT2LMHeadModel(config).eval()
    x = torch.randint(config.vocab_size, (clients * batch, length))
    initial = torch.randn(clients, count, config.n_embd) / 50

    def exact_gradient(client: int) -> torch.Tensor:
        """Return a client's gradient in float64."""
        exact = copy.deepcopy(model).double()
        params, tokens = initial[client].double().requires_grad_(), x[client * batch :][:batch]
        embeddings = torch.cat(
            [params.expand(batch, -1, -1), exact.get_input_embeddings()(tokens)], 1
        )
        logits = exact(inputs_embeds=embeddings).logits[:, count:-1]
        loss = F.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())
        return torch.autograd.grad(loss, params)[0]

    ends = [0, clients - 1]
    expected = Payload({"prompts": torch.stack([exact_gradient(client) for client in ends])})
    precision = "bfloat16" if GPU or has_native_bfloat16() else "float32"
    learner, x = language_learner(model, precision), x.to(DEVICE)
    payload, peak_flops = Payload({"prompts": initial.to(DEVICE)}), peak(256 if small else 8192)

    def step(at_once: int) -> Payload:
        """Return the gradients of all clients."""
        grads = []
        for start in range(0, clients, at_once):
            params, sequences = payload.at(slice(start, start + at_once)), x[start * batch :]
            sequences = sequences[: at_once * batch]
            grads.append(
                learner.gradients(params, sequences, sequences[:, 1:], [batch] * at_once)[0][
                    "prompts"
                ]
            )
        return Payload({"prompts": torch.cat(grads)})

    base = 0.0
    for variant, at_once in (("loop", 1), ("cohort", clients)):
        grads = Payload({k: v.cpu().double() for k, v in step(at_once).at(ends).items()})
        work = flops(partial(step, at_once))
        seconds = timed(partial(step, at_once), 0 if small else 1.5)
        base = base or seconds
        yield {
            "variant": variant,
            "error": relative_error(grads, expected),
            "allowed": ALLOWED[precision],
            "ms/step": 1e3 * seconds,
            "faster": base / seconds,
            "tokens/s": x.numel() / seconds,
            "of peak": work / seconds / peak_flops,
        }


def workers(small: bool) -> Iterator[Row]:
    """Time one run with several workers that share the GPU."""
    counts = [n for n in (1, 2, 4) if n <= (1 if small else sessions.cpu_count())]
    tiny = {"data.clients": 8, "data.train_size": 20, "data.test_size": 10, "local.epochs": 1}
    cases: dict[str, Row] = (
        {"nano": tiny}
        if small
        else {
            "nano": {"data.clients": 48, "data.train_size": 768},
            "vit_b32": {
                "data.clients": 48,
                "data.train_size": 192,
                "local.epochs": 2,
                "backbone.weights": "random",
            },
        }
    )
    with sessions.session("local"):
        for name, settings in cases.items():
            base = 0.0
            for count in counts:
                overrides = {"rounds": 4, "eval_every": 4, "data.test_size": 10, "workers": count}
                if GPU:
                    overrides["gpus_per_worker"] = str(1 / count)
                config = fs.preset(
                    "dfrost", "offline", {"backbone.name": name, **overrides, **settings}
                )
                began = time.perf_counter()
                run = fs.run(config, address="local")
                # Recorded times are summed over workers; the first round is a warm-up.
                seconds = statistics.median(run.rounds["train_seconds"][1:]) / count
                base = base or seconds
                yield {
                    "variant": f"{name}, {count} worker{'s' if count > 1 else ''}",
                    "device": run.summary["device"],
                    "training, s a round": seconds,
                    "faster": base / seconds,
                    "whole run, s": time.perf_counter() - began,
                }


def sweep(small: bool) -> Iterator[Row]:
    """Run the sweep over ε."""
    study: fs.Sweep = runpy.run_path(str(ROOT / "sweeps" / "dfrost_eps.py"))["SWEEP"]
    if GPU:
        study.overrides["gpus_per_worker"] = "0.125"
    if small:
        study.seeds, study.references = (0,), {}
        study.axes = {"merge.epsilon": fs.Axis((0.1,))}
        study.offline = {"rounds": 1, "eval_every": 1, "data.train_size": 20, "data.test_size": 10}
    began = time.perf_counter()
    with tempfile.TemporaryDirectory(prefix="fedscale-gpu-") as folder:
        study.run(address="local", results=folder)
        runs, last = study.runs, study.rounds.groupby("run_id").last()
    seconds = time.perf_counter() - began
    bad = runs[runs["status"] != "completed"]
    row = {"variant": f"{len(runs)} runs", "device": runs["device"].iloc[0], "s": seconds}
    row["median run, s"] = runs["seconds"].median()
    yield row | ({"failed": str(bad["reason"].iloc[0])} if len(bad) else {})
    groups = last.groupby(["method", "merge.epsilon"], dropna=False)["accuracy_mean"]
    for (method, epsilon), accuracy in groups.mean().items():
        variant = method if np.isnan(epsilon) else f"{method}, ε {epsilon:g}"
        yield {"variant": variant, "accuracy": accuracy}


SECTIONS: dict[str, tuple[float, Callable[[bool], Iterator[Row]]]] = {
    "nano": (75, partial(steps, "nano", list(VARIANTS))),
    "skills": (35, partial(steps, "skills", list(VARIANTS)[:3])),
    "dinov2_56": (75, partial(steps, DINO, list(VARIANTS), sides=(56, 28))),
    "dinov2_224": (150, partial(steps, DINO, list(VARIANTS)[:3], sides=(224, 28))),
    "vit_b32": (150, partial(steps, VIT.format(32), list(VARIANTS), sides=(224, 64))),
    "vit_b16": (150, partial(steps, VIT.format(16), list(VARIANTS)[:3], sides=(224, 64))),
    "distilgpt2": (60, texts),
    "workers": (95, workers),
    "sweep": (115, sweep),
}
"""Section name → its time limit in seconds and the function that yields its rows."""


def child(name: str, small: bool, file: Path) -> None:
    """Run a section and append each row to a file as it completes."""
    with file.open("a") as out:
        try:
            for row in SECTIONS[name][1](small):
                print(json.dumps(row, default=float), file=out, flush=True)
        except Exception as error:
            text = f"{type(error).__name__}: {error}".splitlines()[0][:200]
            print(json.dumps({"variant": name, "failed": text}), file=out, flush=True)


def run_section(name: str, small: bool, limit: float) -> list[Row]:
    """Run a section in a subprocess with a time limit and return its rows."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "rows")
        file.touch()
        command = [sys.executable, __file__, "--part", name, "--into", str(file)]
        # Deterministic cuBLAS needs this workspace size, which is the default on Hopper GPUs.
        environment = {"CUBLAS_WORKSPACE_CONFIG": ":4096:8", **os.environ}
        process = subprocess.Popen(
            [*command, *(["--small"] if small else [])], env=environment, start_new_session=True
        )
        end = ""
        try:
            status = process.wait(max(1.0, limit))
            end = f"ended with status {status}" if status else ""
        except subprocess.TimeoutExpired:
            end = f"took longer than {limit:.0f} s"
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGTERM)
                try:
                    process.wait(5)
                except subprocess.TimeoutExpired:
                    os.killpg(process.pid, signal.SIGKILL)
        rows = [json.loads(line) for line in file.read_text().splitlines()]
    return rows + ([{"variant": name, "failed": end}] if end else [])


HIDDEN = ("allowed", "failed")
"""Row keys that are not shown as columns."""


def print_section(console: Console, name: str, rows: list[Row]) -> int:
    """Print a section's table and failures, and return its exit status."""
    keys = [k for k in dict.fromkeys(k for row in rows for k in row) if k not in HIDDEN]
    table = Table(*keys, title=name)
    for row in rows:
        values = [row.get(key, "") for key in keys]
        table.add_row(*(f"{v:.3g}" if isinstance(v, float) else str(v) for v in values))
    console.print(table)
    status = 0
    for row in rows:
        if "failed" in row:
            console.print(f"FAILED {name}, {row['variant']}: {row['failed']}", style="red")
            status = status or 2
        if not row.get("error", 0) <= row.get("allowed", 0):
            console.print(
                f"WRONG {name}, {row['variant']}: gradient error against float64 is "
                f"{row['error']:.2g}; "
                f"allowed is {row['allowed']:g}",
                style="red",
            )
            status = 1
    return status


@click.command(help=__doc__)
@click.option("--small", is_flag=True, help="Use tiny sizes (implied without a GPU).")
@click.option("--part", "parts", multiple=True, type=click.Choice(list(SECTIONS)))
@click.option("--out", type=click.Path(path_type=Path), default="results/gpu.json")
@click.option("--into", type=click.Path(path_type=Path), hidden=True)
def main(small: bool, parts: tuple[str, ...], out: Path, into: Path | None) -> None:
    """Run the selected sections in order."""
    small = small or not GPU
    if into is not None:
        child(parts[0], small, into)
        return
    began, results = time.monotonic(), dict[str, list[Row]]()
    for name in parts or SECTIONS:
        results[name] = run_section(name, small, SECTIONS[name][0])
        out.parent.mkdir(parents=True, exist_ok=True)
        out.write_text(json.dumps(results, indent=1))
    console = Console(width=150)
    statuses = [print_section(console, name, rows) for name, rows in results.items()]
    console.print(f"{time.monotonic() - began:.0f} s; wrote {out}")
    sys.exit(1 if 1 in statuses else max(statuses))


if __name__ == "__main__":
    main()
