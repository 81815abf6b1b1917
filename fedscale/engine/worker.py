"""ClientWorker: hosts a contiguous block of clients.

Every method that touches the state of clients takes it as an argument and returns it: a block is
a payload as NumPy arrays. A worker that was lost is made anew and asked again with the same
arguments; every random draw is keyed, so the answer is the same.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from threading import Thread
from typing import Any

import numpy as np
import torch

from fedscale import metrics
from fedscale.config import RunConfig
from fedscale.data.catalogue import Split
from fedscale.engine import blocks, devices
from fedscale.engine.blocks import Block
from fedscale.engine.errors import ClientFailed, Diverged, failure_text, while_doing
from fedscale.engine.evaluation import measured
from fedscale.engine.hooks import ask, turn
from fedscale.engine.problems import Problem, described, precision_of, problem_key
from fedscale.local import cohort
from fedscale.local.clients import MOMENTS, Clients, Near
from fedscale.local.ondemand import OnDemand, inputs_of
from fedscale.models import passes
from fedscale.models.side_effects import Watch
from fedscale.part import Step, writes
from fedscale.payload import BUFFERS, SENT, Facts, Payload, mean_merge


class ClientWorker:
    """A block of clients on one device; a plain class, made a Ray actor by `RayPool`."""

    def __init__(self, threads: int = 1, device: str = "cpu") -> None:
        """Compute on so many CPUs; 0 leaves torch's threads as they are."""
        if threads:
            passes.use_threads(threads)
        self.threads = threads if device == "cpu" else 1
        devices.settle()
        self.device = device
        self.key: tuple[Any, ...] | None = None
        self.learner = self.data = self.test_inputs = _NOTHING

    def setup(
        self,
        run: RunConfig,
        problem: Problem,
        clients: range,
        rows: list[np.ndarray],
        facts: Facts,
    ) -> dict[str, Any]:
        """Take a run's block of clients; prepares their images once.

        Args:
            run: the run.
            problem: data and backbone.
            clients: global numbers of the block's C clients.
            rows: per client of the block, its rows in the training split.
            facts: of all M clients: samples (M,), labels (M, K).

        Returns:
            Facts for the records: device, threads, precision, warnings, samples.

        Raises:
            ClientFailed: the data cannot be used, or do not fit into memory.
        """
        # The first worker measures how far all prompts are apart.
        loading = clients.start == 0 and run.prompts and run.prompts.count > 0
        loader = Thread(target=metrics.load)
        if loading:
            loader.start()
        with while_doing("before round 1", clients):
            precision = precision_of(run, self.device)
            key = _key_of(run, precision)
            self.data = _NOTHING  # before more memory is taken
            if key != self.key:
                self.key, self.learner, self.test_inputs = None, _NOTHING, _NOTHING
                devices.free(self.device)
                self.learner = run.backbone.learner(run, problem, precision, self.device)
                test = problem.dataset.test
                self.test_inputs = self._inputs(test, np.arange(len(test)))
                self.test_labels = torch.as_tensor(run.task.targets(test, problem.dataset).copy())
                self.key = key
            self.config, self.clients, self.problem = run, clients, problem
            self.rows, self.facts, self.noticed = rows, facts, Watch()
            mine, data = np.concatenate(rows), problem.dataset
            bounds = np.cumsum([0, *(len(r) for r in rows)])
            self.data = cohort.CohortData(
                inputs=self._inputs(data.train, mine),
                labels=torch.as_tensor(run.task.targets(data.train, data)[mine]).to(self.device),
                rows=[np.arange(a, b) for a, b in pairwise(bounds)],
            )
        if loading:
            loader.join()
        return {
            "device": devices.name_of(self.device),
            "threads": self.threads,
            "precision": precision,
            "warnings": getattr(self.learner, "notes", ()),
            "samples": described(run, problem),
        }

    def _inputs(self, split: Split, rows: np.ndarray) -> torch.Tensor | OnDemand:
        """Return what training cannot change, (len(rows), …)."""
        # Where no client has any data one image stands for them; nobody trains on it.
        some = rows if len(rows) else np.zeros(1, dtype=np.int64)
        return inputs_of(split, some, self.learner.inputs)

    def _me(self, step: Step | None, payload: Payload) -> Clients:
        return Clients(
            run=self.config,
            part=self.config.head,  # until it is another's turn
            step=step,  # type: ignore[arg-type]
            ids=self.clients,
            payload=payload,
            facts=self.facts,
            model=self.learner,
            data=self.data,
            dataset=self.problem.dataset,
            rows=self.rows,
            noticed=self.noticed,
        )

    def initial(self) -> Block:
        """Return the block's payload before the first round."""
        with while_doing("before round 1", self.clients):
            me = self._me(_BEFORE, Payload())
            backbone, *further = sorted(self.config.parts, key=lambda part: part.slot != "backbone")
            me.payload = ask(backbone, "initial", me, adds="any")
            for part in further:
                if writes(part, "initial"):
                    me.payload |= ask(part, "initial", me, adds="beside")
        return blocks.arrays(me.payload)

    def survey(self, block: Block) -> Block:
        """Return what the regime asks of every client, where it stands."""
        with while_doing("survey", self.clients):
            me = self._me(_BEFORE, blocks.tensors(block, self.device))
            return blocks.arrays(ask(self.config.regime, "survey", me, adds="any"))

    def train(self, step: Step, block: Block) -> tuple[Block, dict[str, Any]]:
        """Train the active clients of the block on their own data, and describe these.

        Returns:
            The new block, and {"loss": (C,) mean loss of the round (NaN when idle), "notes": what
            parts recorded, "seconds": float}.

        Raises:
            Diverged: a client's loss or payload is not finite.
            ClientFailed: anything else that training raised.
        """
        started = time.perf_counter()
        active = step.active[self.clients.start : self.clients.stop]
        trained = {key: v for key, v in block.items() if not key.startswith(f"{MOMENTS}.")}
        loss = np.full(len(self.clients), np.nan, dtype=np.float32)
        notes: dict[str, np.ndarray] = {}
        try:
            if step.train:
                trained, loss, notes = self._train(step, block)
                trained[blocks.LOSS] = loss
            if step.describe:
                me = self._me(step, blocks.tensors(trained, self.device))
                trained |= blocks.arrays(ask(self.config.head, "describe", me, adds="beside"))
        except Diverged:
            raise
        except Exception as error:
            who = self._culprit(step, block, active) or self.clients
            raise ClientFailed(failure_text(f"round {step.round}", who, error)) from error
        return trained, {"loss": loss, "notes": notes, "seconds": time.perf_counter() - started}

    def _culprit(self, step: Step, block: Block, active: np.ndarray) -> range | None:
        """Return whose training raises on its own; None where nobody's can be tried any more."""
        if not devices.answers(self.device):
            return None
        for place in np.flatnonzero(active):
            alone = np.zeros(len(step.active), dtype=bool)
            alone[self.clients[place]] = True
            try:
                self._train(replace(step, active=alone), block)
            except Diverged:
                continue
            except Exception:
                return self.clients[place : place + 1]
        return None

    def _train(self, step: Step, block: Block) -> tuple[Block, np.ndarray, dict[str, Any]]:
        me = self._me(step, blocks.tensors(block, self.device))
        me.trains = True
        changed = ask(self.config.local, "train", me)
        payload = Payload({k: v for k, v in me.payload.items() if not k.startswith(f"{MOMENTS}.")})
        if not me.active.all():
            on = torch.from_numpy(me.active).to(self.device)
            for name, value in changed.items():
                changed[name] = torch.where(
                    on.view(-1, *[1] * (value.ndim - 1)), value, payload[name]
                )
        if me.fits:
            changed = me.fits[-1].buffers | changed
        payload |= changed
        loss = me.fits[-1].loss.numpy() if me.fits else np.full(len(me.ids), np.nan, np.float32)
        steps = me.fits[-1].steps.numpy() if me.fits else np.zeros(len(me.ids))
        trained = blocks.arrays(payload)
        finite = (steps == 0) | np.isfinite(loss)
        for name, array in trained.items():
            if name in changed:
                finite &= np.isfinite(array.reshape(len(array), -1)).all(axis=1)
        if not finite.all():
            first = int(np.argmin(finite))
            raise Diverged(
                f"round {step.round}, client {self.clients[first]}: loss {loss[first]:.4g}"
                + ", payload not finite" * bool(np.isfinite(loss[first]))
            )
        if step.remember or self.config.optimizer.carry:
            trained |= blocks.arrays(me.moments)
        return trained, loss, me.notes

    def mix(
        self, step: Step, previous: Block, own: Block, *everyone: Block | None
    ) -> tuple[Block, dict[str, Any]]:
        """Merge every client of the block with its neighbours.

        Args:
            step: gives the mixing matrix; merges that choose their own weights read its support.
            previous: the block before this round's training.
            own: the block after training.
            everyone: each worker's block in order, None where no neighbour lives: after training,
                or before it when step.order is "combine".

        Returns:
            The merged block, and {"bytes": what each client sends to one neighbour, (C,),
            "bytes_prompts": its prompts' part, "notes": what the merge recorded, "seconds": float}.

        Raises:
            ClientFailed: the merge raised; for one, a client's prompts exceed merge.limit.
        """
        started = time.perf_counter()
        with while_doing(f"round {step.round}, mixing", self.clients):
            merged, report = self._mix(step, previous, own, everyone)
        return merged, report | {"seconds": time.perf_counter() - started}

    def _mix(
        self, step: Step, previous: Block, own: Block, everyone: Sequence[Block | None]
    ) -> tuple[Block, dict[str, Any]]:
        run = self.config
        losses = None
        if all(blocks.LOSS in block for block in everyone if block is not None):
            losses = torch.from_numpy(
                blocks.join(run.blocks(), everyone, [blocks.LOSS])[blocks.LOSS]
            )
        own = {key: value for key, value in own.items() if key != blocks.LOSS}
        sent = blocks.sent(own, [start for part in run.parts for start in part.not_sent(step)])
        received = blocks.views(blocks.join(run.blocks(), everyone, sent))
        me = self._me(step, blocks.views(own))
        near = Near(
            **vars(me),
            before=blocks.views(previous),
            received=received,
            weights=torch.as_tensor(step.weights[self.clients.start : self.clients.stop]),
            reported=losses,
        )
        merged = ask(run.merge, "merge", near) if writes(run.merge, "merge") else Payload()
        chosen = {*merged}
        for name, value in received.items():
            if name not in merged:
                if name.startswith(SENT) and not value.is_floating_point():
                    raise TypeError(f"{name} is {value.dtype} and averaged: begin with 1.0, not 1")
                merged[name] = mean_merge(near.weights, value)
        if step.order == "combine":
            for name in received:
                if not name.startswith(BUFFERS):
                    merged[name] = merged[name] + (near.payload[name] - near.before[name])
                elif step.train and name not in chosen:
                    # A new estimate: added to a mean, a variance could be negative.
                    merged[name] = near.payload[name]
        if run.local is not None and writes(run.local, "receive"):
            merged |= ask(run.local, "receive", near, merged)
        prompts = [name for name in sent if name == "prompts"]
        return own | blocks.arrays(merged), {
            "bytes": blocks.message_bytes(own, sent, run.parts) + 4 * len(near.asked),
            "bytes_prompts": blocks.message_bytes(own, prompts, run.parts),
            "notes": near.notes,
        }

    def watch(
        self, measure: Callable[..., dict[str, Any]], step: Step, *everyone: Block
    ) -> dict[str, Any]:
        """Measure a step for `diagnostics`.

        Args:
            measure: (step, before, after) → numbers, of what all M clients train.
            step: the step.
            everyone: each worker's block in order before the step, then each one after it.
        """
        layout = self.config.blocks()
        before, after = (
            blocks.trained(blocks.join(layout, half))
            for half in (everyone[: len(layout)], everyone[len(layout) :])
        )
        return measure(step, before, after)

    def serve(self, step: Step, *everyone: Block) -> Block:
        """Act as the server: return one model (leading axis 1) learnt from what all sent.

        Args:
            step: the last one.
            everyone: each worker's block in order, after training.
        """
        with while_doing(f"round {step.round}, server", range(self.config.data.clients)):
            me = self.everyone(blocks.join(self.config.blocks(), everyone))
            served = Payload()
            for part in self.config.parts:
                if writes(part, "serve"):
                    with turn(part, "serve", me):
                        served |= part.serve(me)
            return blocks.arrays(served)

    def everyone(self, joined: Block, device: str = "", ids: range | None = None) -> Clients:
        """Return all M clients, their mean, or those of ids; only their payload is at hand."""
        payload = blocks.tensors(joined, device or self.device)
        ids = ids or range(len(next(iter(joined.values()))))
        return replace(self._me(_BEFORE, payload), ids=ids)

    def adopt(self, own: Block, served: Block) -> Block:
        """Give the server's model to every client of the block."""
        count = len(self.clients)
        return own | {key: np.repeat(value, count, axis=0) for key, value in served.items()}

    def measure(self, round: int, own: Block, *everyone: Block) -> dict[str, Any]:
        """Measure every client of the block on the test images of a round.

        Args:
            round: its number.
            own: the worker's block.
            everyone: all blocks in order, given to one worker, which also measures the network.

        Returns:
            score (C,), score_own (C,), loss (C,), prompts (C,), seconds;
            score_sum_per_image (B,), of `images` in all; and where `everyone` is given:
            averaged (score of the index-wise mean of all payloads), consensus_error (eq. 3),
            prompt_norm, disagreement (mean over clients of ‖θ − mean θ‖²), and what the head
            measures; None where undefined.
        """
        started = time.perf_counter()
        with while_doing(f"round {round}, measuring", self.clients):
            report = measured(self, round, own, everyone)
        report["seconds"] = time.perf_counter() - started
        return report


def _key_of(run: RunConfig, precision: str) -> tuple[Any, ...]:
    """Return what two runs must have in common to share a learner."""
    codes = run.code("backbone"), run.code("task")
    return problem_key(run), run.backbone.learner_key(run), run.task, *codes, precision


_NOTHING: Any = None
_BEFORE = Step(round=0, weights=np.eye(1))
"""Stands for a step before round 1 and when clients are measured."""
