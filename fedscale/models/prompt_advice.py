"""Advise a user whose settings need prompts, but whose model has none."""

from __future__ import annotations

from typing import get_args

from fedscale.core.part import Part


def how_to_get_prompts(backbone: Part) -> str:
    """Return the remedy for a run that needs prompts, but whose model `backbone` has none."""
    train_field = type(backbone).model_fields.get("train")
    if train_field and "prompts" in get_args(train_field.annotation):
        return "for a transformer, set backbone.train=prompts"
    return "use a transformer, such as backbone.name=skills"
