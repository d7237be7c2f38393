"""Wires the features, checkpoints and embedding tables, into a server and into a worker's step.

The packages of dense training offer hooks and never import a feature. A new feature is registered here. This module
imports torch, so the runtime loads it late.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from hpcps.checkpoint.feature import CheckpointFeature
from hpcps.checkpoint.script_state import ScriptState
from hpcps.core.events import ScriptEvent
from hpcps.core.layout import TensorSpec
from hpcps.embedding.convert.model import SUMMARIES
from hpcps.embedding.server import RowServer
from hpcps.embedding.specs import adopt_weights, find_tables, note_job
from hpcps.embedding.tables import Tables
from hpcps.engine.model.trained_model import TrainedModel
from hpcps.engine.step.steps import Steps
from hpcps.runtime.job import Job
from hpcps.server.context import ServerContext
from hpcps.server.feature import Feature

__all__ = ["StepFeatures", "make_features", "prepare_model"]


def make_features(context: ServerContext) -> list[Feature]:
    """Create a server's features, in the order in which the server calls them."""
    embedding = RowServer(context)
    return [embedding, CheckpointFeature(context, hook=embedding)]


def prepare_model(module: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Let the features claim their parameters of a model that the script adds."""
    adopt_weights(module, optimizer)


class StepFeatures:
    """The features of a worker's step. Servers need `table_specs` before the `Steps` can be built.

    Args:
        job: the worker's job.
        models: all its models.
        specs: the trainable tensors of those models, in order.
    """

    def __init__(self, job: Job, models: Sequence[TrainedModel], specs: Sequence[TensorSpec]) -> None:
        self._job = job
        client = job.loop.client
        params = [param for model in models for param in model.params]
        self._tables = find_tables(
            [model.module for model in models],
            [(model.rule.kind.removeprefix("torch.optim.sparse_adam:"), model.param_groups) for model in models],
            codecs={id(param): client.codec_of_rows(spec.codec) for param, spec in zip(params, specs, strict=True)},
        )
        self.table_specs = [table.spec for table in self._tables]

    def attach(self, steps: Steps) -> None:
        """Register the features' hooks with the step."""
        tables = Tables(self._tables, steps, self._job.loop)
        state = ScriptState(steps, self._job.checkpoints, tables=tables)
        steps.hooks += [tables, state]
        steps.gradients.hooks.append(tables.gradients)
        for model in steps.models:
            note_job(model.module, tables)
            for text in filter(None, (SUMMARIES.pop(each, "") for each in model.module.modules())):
                self._job.loop.client.report(ScriptEvent(text=text))
        tables.load()
        self._job.checkpoints.state = state
