"""Compare one batched prompt-tuning step with a plain loop: gradients, time and FLOP/s.

Command: python benchmarks/local_update.py

The loop trains one client at a time with timm's modules, autograd and torch.optim.Adam in float32.
The cohort trains all clients at once on cached tokens, in float32 and bfloat16. Both start from the
same images, prompts and heads and are interleaved in one process.

FLOPs count the executed matrix products and convolutions, two per multiply-add. The cohort avoids
some of the loop's products; the last column includes them.
"""

from __future__ import annotations

import os
import statistics

import click
import torch
from rich.console import Console
from rich.table import Table
from steps import (
    Cohort,
    PlainLoop,
    Problem,
    Step,
    describe_machine,
    fastest_product,
    flops,
    interleaved,
    problem,
    relative_error,
)

from fedscale.engine.devices import keep_freed_memory
from fedscale.models import passes
from fedscale.models.prompted.bundled import BundledViT
from fedscale.models.prompted.fast import DTYPES, has_native_bfloat16


def precisions() -> list[str]:
    """Return the precisions that this CPU supports natively."""
    return ["float32", "bfloat16"] if has_native_bfloat16() else ["float32"]


def compare(
    console: Console, setting: Problem, threads: int, repeats: int, chunk: int | None
) -> None:
    """Measure at one number of threads and print the table."""
    loop = PlainLoop(setting)
    cohorts = {name: Cohort(setting, name, chunk) for name in precisions()}
    expected = loop.gradients()
    if not isinstance(setting.module, BundledViT):
        cohorts["generic path"] = Cohort(setting, "float32", chunk, general=True)
    errors = {name: relative_error(c.gradients(), expected) for name, c in cohorts.items()}
    work = {"plain loop": flops(loop.gradients)}
    work |= {name: flops(c.gradients) for name, c in cohorts.items() if name in DTYPES}
    passes.use_threads(threads)  # for the cohort
    torch.set_num_threads(threads)  # for the loop
    variants: dict[str, Step] = {"plain loop": loop.step}
    variants |= {name: c.step for name, c in cohorts.items()}
    products = {name: fastest_product(DTYPES[name]) for name in precisions()}
    timings = interleaved(
        variants | {f"product {k}": call for k, (call, _) in products.items()}, repeats
    )
    seconds = {name: timings[name] for name in variants}
    peaks = {k: n / statistics.median(timings[f"product {k}"]) for k, (_, n) in products.items()}
    base = statistics.median(seconds["plain loop"])
    table = Table(title=f"one step, {threads} thread(s), median of {repeats} repetitions (fastest)")
    for column in (
        "",
        "gradients' relative error",
        "seconds",
        "faster",
        "images/s",
        "GFLOP",
        "GFLOP/s",
        "share of GEMM peak",
        "with the loop's GFLOP",
    ):
        table.add_column(column, justify="right" if column else "left")
    for name, times in seconds.items():
        median = statistics.median(times)
        peak = peaks["bfloat16" if name == "bfloat16" else "float32"]
        table.add_row(
            name,
            f"{errors[name]:.1e}" if name in errors else "–",
            f"{median:.3f} ({min(times):.3f})",
            f"{base / median:.2f}×",
            f"{len(setting.labels) / median:.0f}",
            *(
                (
                    f"{work[name] / 1e9:.1f}",
                    f"{work[name] / median / 1e9:.0f}",
                    f"{work[name] / median / peak:.0%} of {peak / 1e9:.0f} GFLOP/s",
                    f"{work['plain loop'] / median / peak:.0%}",
                )
                if name in work  # torch does not count the generic path
                else ()
            ),
        )
    console.print(table)
    scores = interleaved({name: c.evaluate for name, c in cohorts.items()}, max(1, repeats // 3))
    total = len(setting.labels) * len(setting.payload["prompts"])
    for name, times in scores.items():
        console.print(f"evaluate, {name}: {total / statistics.median(times):.0f} images/s")


def sweep_chunks(console: Console, setting: Problem, threads: int, repeats: int) -> None:
    """Print the step time for several chunk sizes."""
    torch.set_num_threads(threads)
    sizes = [s for s in (16, 32, 64, 96, 160, 320, 640) if s <= len(setting.labels)]
    variants: dict[str, Step] = {
        f"{name} {size}": Cohort(setting, name, size).step
        for name in precisions()
        for size in sizes
    }
    seconds = interleaved(variants, repeats)
    table = Table("images per chunk", *map(str, sizes), title=f"seconds, {threads} thread(s)")
    for name in precisions():
        medians = (statistics.median(seconds[f"{name} {size}"]) for size in sizes)
        table.add_row(name, *(f"{m:.3f}" for m in medians))
    console.print(table)


@click.command(help=__doc__)
@click.option("--threads", type=click.IntRange(1), multiple=True, help="default: 1, then all cores")
@click.option("--backbone", "name", default="nano", help="model name (ConViT is not supported)")
@click.option("--image-size", "side", default=0, help="image size for timm:NAME and hf:OWNER/NAME")
@click.option("--clients", type=click.IntRange(1), default=20, show_default=True)
@click.option("--batch", type=click.IntRange(2), default=16, show_default=True)
@click.option("--prompts", type=click.IntRange(1), default=10, show_default=True)
@click.option("--classes", type=click.IntRange(2), default=40, show_default=True)
@click.option("--repeats", type=click.IntRange(1), default=11, show_default=True)
@click.option("--chunk", type=click.IntRange(1), help="images per chunk; default: automatic")
@click.option("--chunks", is_flag=True, help="measure chunk sizes instead")
def main(
    threads: tuple[int, ...],
    name: str,
    side: int,
    clients: int,
    batch: int,
    prompts: int,
    classes: int,
    repeats: int,
    chunk: int | None,
    chunks: bool,
) -> None:
    """Run the benchmark for each thread count."""
    console = Console(width=150)
    kept = keep_freed_memory()
    setting = problem(name, clients, batch, prompts, classes, side=side)
    console.print(f"{clients} clients × batch {batch} × {prompts} prompts on {name}")
    for count in dict.fromkeys(threads or (1, os.cpu_count() or 1)):
        describe_machine(console, count, kept)
        if chunks:
            sweep_chunks(console, setting, count, repeats)
        else:
            compare(console, setting, count, repeats, chunk)


if __name__ == "__main__":
    main()
