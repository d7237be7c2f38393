"""Control messages between workers and the coordinator about batches, steps and barriers."""

from __future__ import annotations

from msgspec import field

from hpcps.protocol.control_base import ControlMessage, Finite, Natural, NonNegative, check_lengths

__all__ = [
    "PROMPT_BATCHES",
    "STREAM_SAMPLES",
    "RowMigrationRequest",
    "StepReport",
    "BarrierEnter",
    "BarrierLeave",
    "BatchAssignment",
    "LoaderOpen",
    "LocalStepsSupport",
    "LongWait",
    "Pause",
    "PauseEnd",
    "EarlyExit",
    "StepDropped",
    "ControlFlowCheck",
]

STREAM_SAMPLES = 2**62
"""The ``num_samples`` of a dataset of unknown length."""
PROMPT_BATCHES = 12
"""The first batches of a DDP script. Each is split once all workers have reported the previous one,
and proposed at once."""


class LoaderOpen(ControlMessage, frozen=True, kw_only=True):
    """Worker to coordinator: the worker opened a loader.

    Args:
        rank: world rank of the worker.
        loader: index of the loader.
        num_samples: samples per epoch.
        global_batch: samples per full step.
        trains: the script trains on its batches.
        costs: digest of the sample costs or features, equal on all workers; empty: all samples cost the same.
        num_features: features per sample from which costs are learned; the first is always 1, and each has a mean of
            1 over all samples. 0: costs are given, or uniform.
        samples: digest of the samples; empty: not computed.
        is_even: the script splits its batches itself, so they cannot be balanced.
        is_script: it belongs to a DDP script, whose workers step together and pay for unequal sizes with messages.
    """

    rank: Natural
    loader: Natural
    num_samples: Natural
    global_batch: Natural
    trains: bool
    costs: str = ""
    num_features: Natural = 0
    samples: str = ""
    is_even: bool = False
    is_script: bool = False


class StepReport(ControlMessage, frozen=True, kw_only=True):
    """Worker to coordinator: its position, with the measurements since its previous report.

    A worker reports when it enters or leaves an epoch, once in each plan, and while it lacks the plan for ``index``.

    Args:
        rank: world rank of the worker.
        loader: index of the loader.
        epoch: the epoch, from 0.
        index: the furthest batch of the epoch, from 0, whose plan the worker needs soon.
        length: positions in the epoch if a sampler draws it, ``STREAM_SAMPLES`` until its end is known; 0: no sampler.
        epoch_samples: samples at these positions, for the progress line; 0: unknown.
        num_epochs: epochs of the whole job; 0: unknown.
        timed: flattened (work, seconds) pairs of finished steps. Work is the number of samples or, if costs are
            known, their cost in units of a mean sample. It is 0 for a step that compiled or autotuned.
        num_samples: samples in the finished steps.
        step: `findings.STEP_FIELDS` of the last finished step; empty: there is none.
        sent_s: send time by the worker's monotonic clock.
        features: if costs are learned, the sum of each feature over the samples of each timed step, flattened.
        link_s: time for which the worker's own link was busy in each timed step; empty: unknown.
        merge_wait_s: time for which it has waited for the responses to changes from local steps.
        links: sent occasionally: by server, the bytes per second of its recent responses; 0: unknown.
        max_samples: largest local batch size that fits in the worker's memory; 0: unknown.
        awaits_memory: its memory will be measured, so its local batch must not grow until ``max_samples`` is known.
        shape_cost_s: time that it spends on compilation or autotuning for a new local batch size; 0: negligible.
        micro_batch: size of the micro-batches into which the worker splits its local batch; 0: it does not split it.
        done: batches of this epoch that the worker has finished; with ``leaves``, those that its script got,
            or 0 if it only peeked.
        num_prefetched: batches that its DataLoader workers prefetch before they yield the first one.
        leaves: the worker takes no more batches: its script left the epoch early, or its dataset is exhausted.
        is_exhausted: with ``leaves``, its stream has ended, and it has sent a `SampleSketch` that says where.
        batches_per_step: largest number of batches that its script accumulated into one step.
        logged: names of the logged values.
        sums: weighted sum of each logged value.
        weights: total weight of each logged value.
        staleness: largest staleness in the finished steps, in versions.
    """

    rank: Natural
    loader: Natural
    epoch: Natural
    index: Natural
    length: Natural = 0
    epoch_samples: Natural = 0
    num_epochs: Natural = 0
    timed: list[NonNegative] = field(default_factory=list)
    logged: list[str] = field(default_factory=list)
    sums: list[float] = field(default_factory=list)
    weights: list[NonNegative] = field(default_factory=list)
    staleness: Natural = 0
    num_samples: Natural = 0
    sent_s: NonNegative = 0.0
    step: list[NonNegative] = field(default_factory=list)
    features: list[NonNegative] = field(default_factory=list)
    link_s: list[NonNegative] = field(default_factory=list)
    merge_wait_s: NonNegative = 0.0
    links: list[NonNegative] = field(default_factory=list)
    max_samples: Natural = 0
    awaits_memory: bool = False
    shape_cost_s: NonNegative = 0.0
    micro_batch: Natural = 0
    done: Natural = 0
    num_prefetched: Natural = 0
    leaves: bool = False
    is_exhausted: bool = False
    batches_per_step: Natural = 1

    def __post_init__(self) -> None:
        check_lengths(self.logged, self.sums, self.weights)
        check_lengths(self.timed[::2], self.timed[1::2])


class BatchAssignment(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to worker: the worker's part of a *plan*, which splits consecutive batches of an epoch alike.

    The fields describe the first batch. The worker derives an assignment for each of the others.

    Args:
        loader: index of the loader.
        epoch: epoch of the batch.
        index: the batch within the epoch.
        num_batches: batches of the plan.
        report_at: the worker reports when it looks ahead to this batch.
        end: the last message of the epoch for this worker; the fields below are not valid.
        start: position of the worker's first sample in the permutation.
        count: the local batch size; with 0, the worker steps on arbitrary samples with zero weight.
        group_count: samples of the whole group in this batch.
        group_start: position of the group's first sample.
        batch_start: position of the first sample of the global batch.
        batch_count: samples of the global batch.
        batch_frac: the group's fraction of the global batch.
        generation: generation of the grouping that this batch belongs to.
        groups: the groups of that generation as lists of world ranks; empty in generation 0, and on the wire
            after the generation's first plan in an epoch.
        fixed_s: if samples have costs, the fixed step time of each group member. ``start`` is then the group's first
            sample, and each member selects its own among the ``group_count`` samples by cost.
        unit_s: likewise, the time that a sample of mean cost adds for each member.
        caps: likewise, the largest local batch size of each member, 0: no limit; empty: no limits.
        member: index of the worker in its group.
        cost_weights: if costs are learned, the weight of each feature in units of a mean sample; empty: not yet known.
        checkpoint_location: directory to save a checkpoint to before this batch; empty: no checkpoint.
        exits: the job exits after that checkpoint.
        period: the period of the grouping's local steps; 0: none.
        group_runs: replaces ``groups`` on the wire; see `hpcps.protocol.control_wire`.
    """

    loader: Natural
    epoch: Natural
    index: Natural
    num_batches: Natural = 1
    report_at: Natural = 0
    end: bool = False
    start: Natural = 0
    count: Natural = 0
    group_count: Natural = 0
    batch_frac: NonNegative = 0.0
    generation: Natural = 0
    groups: list[list[Natural]] = field(default_factory=list)
    group_start: Natural = 0
    batch_start: Natural = 0
    batch_count: Natural = 0
    fixed_s: list[NonNegative] = field(default_factory=list)
    unit_s: list[NonNegative] = field(default_factory=list)
    caps: list[Natural] = field(default_factory=list)
    member: Natural = 0
    cost_weights: list[Finite] = field(default_factory=list)
    checkpoint_location: str = ""
    exits: bool = False
    period: Natural = 0
    group_runs: list[list[Natural]] = field(default_factory=list)


class EarlyExit(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to the members of a group: the worker ``leaver`` has left an epoch after ``num_batches`` batches."""

    loader: Natural
    epoch: Natural
    leaver: Natural
    num_batches: Natural


class ControlFlowCheck(ControlMessage, frozen=True, kw_only=True):
    """Worker to coordinator: the worker's next collective operation, so that diverging control flow is detected.

    Args:
        rank: world rank of the worker.
        index: number of such operations that it performed before.
        operation: the operation, as a verb phrase for error messages.
        num_steps: optimizer steps that its script has made.
        options: the optimizer's hyperparameters, such as learning rates; empty: not compared.
    """

    rank: Natural
    index: Natural
    operation: str
    num_steps: Natural = 0
    options: list[float] = field(default_factory=list)


class LongWait(ControlMessage, frozen=True, kw_only=True):
    """Worker to coordinator: the worker has waited for a long time or is leaving, so its group may be deadlocked.

    Args:
        rank: world rank of the worker.
        generation: generation of its grouping.
        group: index of its group.
        num_sums: sums of gradients that it has begun in that generation.
        num_collectives: collectives of all workers that its script has entered.
        collective: the last of those, as a verb phrase for error messages.
    """

    rank: Natural
    generation: Natural
    group: Natural
    num_sums: Natural
    num_collectives: Natural
    collective: str


class StepDropped(ControlMessage, frozen=True, kw_only=True):
    """Worker to its group, through the coordinator: it does not push, or did not contribute to, the group's gradient.

    Args:
        member: world rank of the worker.
        generation: generation of its grouping.
        number: gradients that the group had reduced by then.
        accumulates: the worker accumulates another gradient onto this one.
        position: during accumulation, position of the batch that produced no gradient; 0: not that case.
    """

    member: Natural
    generation: Natural
    number: Natural
    accumulates: bool = False
    position: NonNegative = 0.0


class BarrierEnter(ControlMessage, frozen=True, kw_only=True):
    """Worker to coordinator: the worker has reached the barrier with this index."""

    rank: Natural
    index: Natural


class BarrierLeave(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to workers: all workers have reached the barrier."""

    index: Natural


class LocalStepsSupport(ControlMessage, frozen=True, kw_only=True):
    """First worker to coordinator: whether groups can step their own optimizers from now on."""

    rank: Natural
    is_supported: bool


class Pause(ControlMessage, frozen=True, kw_only=True):
    """Worker to coordinator: it has reached a point between two steps; see ``coordinator/pauses.py``.

    Args:
        rank: world rank of the worker.
        step: steps that its script has made.
        place: the backward passes since then, the collectives of all workers since the last of them, and the
            collectives of some workers since the last of those.
        waits: it needs a `PauseEnd`; otherwise it has already left the point.
        wants_merge: its script is about to read the model.
        num_calls: the collectives of all workers that it has called since the groups formed.
        call: the name of the one that it is about to call, if any. The script's end counts as one.
        site: the file and line of that call, if the script makes it between two steps.
    """

    rank: Natural
    step: Natural
    place: list[Natural]
    waits: bool = False
    wants_merge: bool = False
    num_calls: Natural = 0
    call: str = ""
    site: str = ""


class PauseEnd(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to a paused worker: continue.

    Args:
        merges: all groups merge first.
        steps: the steps at which the workers have stopped, ascending, if they differ.
        is_overtaken: other groups train on, so it must let the servers know and wait for another response.
    """

    merges: bool
    steps: list[Natural] = field(default_factory=list)
    is_overtaken: bool = False


class RowMigrationRequest(ControlMessage, frozen=True, kw_only=True):
    """First worker to coordinator: synchronize all workers before a batch, so that embedding rows can migrate.

    Args:
        rank: world rank of the worker.
        generation: generation of the current grouping.
        reason: the text for the log.
    """

    rank: Natural
    generation: Natural
    reason: str
