"""Which trainers have a step whose micro-batches may run on any worker without an opt-in.

Their step is library code that the tests compare with torchrun, nothing of the script runs between its micro-batches,
and those leave the model's tensors as they are.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.torch.model.write_watch import bit_sum

__all__ = ["has_known_metrics", "tensor_states", "unknown_part", "unreduced_parameter"]

_TRL = ("trl.trainer.sft_trainer", "trl.trainer.dpo_trainer", "trl.trainer.reward_trainer")
_MODULES = ("transformers.trainer", "transformers.trainer_seq2seq", *_TRL)
_LOSS_METHODS = ("compute_loss", "_compute_loss")
_STEP_METHODS = (
    *("training_step", "_prepare_inputs", "_prepare_input", "_prepare_context_parallel_inputs"),
    *("compute_loss_context_manager", "autocast_smart_context_manager"),
    *(*_LOSS_METHODS, "collect_features", "track_loss_components"),
)
_LOSS_LIBRARIES = ("sentence_transformers.", "transformers.", "torch.")


def unknown_part(trainer: Any, training_step: Any) -> str:
    """Name what a trainer's step has besides known code; "" if nothing.

    Args:
        trainer: the trainer.
        training_step: its method, which hpcps has replaced on the instance.
    """
    for name, method in [("training_step", training_step), *_definitions(trainer, _STEP_METHODS)]:
        if method is not trainer.training_step and not _is_known(trainer, method):
            return f"{type(trainer).__name__} has its own {name}"
    if getattr(trainer, "compute_loss_func", None) is not None:
        return "the trainer has a compute_loss_func"
    default = sys.modules["transformers.trainer_callback"].TrainerCallback.on_substep_end
    for callback in trainer.callback_handler.callbacks:
        hook = getattr(callback, "on_substep_end", default)
        if getattr(hook, "__func__", hook) is not default:
            return f"{type(callback).__name__}.on_substep_end runs between them"
    if not hasattr(trainer, "collect_features"):  # Sentence Transformers' trainers have loss modules
        return ""
    in_model = set(trainer.model_wrapped.modules())
    for loss in trainer.loss.values() if isinstance(trainer.loss, dict) else [trainer.loss]:
        for part in loss.modules():
            if part not in in_model and not type(part).__module__.startswith(_LOSS_LIBRARIES):
                return f"{type(part).__name__} is not one of Sentence Transformers' losses"
    return ""


def has_known_metrics(trainer: Any) -> bool:
    """Return whether a trainer's loss is that of a known trainer of TRL, which gathers only to log."""
    methods = [method for _, method in _definitions(trainer, _LOSS_METHODS)]
    return _module_of(methods[0]) in _TRL and all(_is_known(trainer, each) for each in methods)


def unreduced_parameter(optimizer: Any, model: DistributedDataParallel) -> bool:
    """Return whether an optimizer has a gradient that DDP does not reduce, so that it depends on who ran a batch."""
    reduced = set(model._module_parameters)
    params = (param for group in optimizer.param_groups for param in group["params"])
    return any(param.grad is not None and param not in reduced for param in params)


def tensor_states(model: torch.nn.Module, *, reads_parameters: bool) -> dict[str, object]:
    """Return for each tensor of a model's modules a value that changes with it.

    A version misses writes through ``.data``, and counts DDP's broadcast of buffers. So it stands in for a checksum
    only for parameters, which are large, unless ``reads_parameters``.
    """
    states: dict[str, Any] = {}
    for prefix, module in model.named_modules():
        for name, value in (*module._parameters.items(), *module._buffers.items(), *vars(module).items()):
            if isinstance(value, torch.Tensor):
                is_read = reads_parameters or name not in module._parameters
                states[f"{prefix}.{name}".lstrip(".")] = _state(value, is_read=is_read)
    return {name: each.item() if isinstance(each, torch.Tensor) else each for name, each in states.items()}


def _state(tensor: torch.Tensor, *, is_read: bool) -> Any:
    is_plain = is_read and type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided
    if is_plain and not (tensor.is_meta or tensor.is_nested or tensor.is_quantized or tensor.is_complex()):
        return bit_sum(tensor)
    return id(tensor), tensor._version


def _definitions(trainer: Any, names: Sequence[str]) -> Iterator[tuple[str, Any]]:
    """Yield the methods of the instance and of all its classes, because one may call the next."""
    for owner in (trainer, *type(trainer).__mro__):
        yield from ((name, vars(owner)[name]) for name in names if name in vars(owner))


def _module_of(method: Any) -> str:
    """A wrapper copies ``__module__`` from the function that it replaces, but not its globals."""
    return str(getattr(method, "__globals__", {}).get("__name__"))


def _is_known(trainer: Any, method: Any) -> bool:
    module = _module_of(method)
    if module in _TRL:  # older versions keep their metrics elsewhere
        return hasattr(trainer, "_metrics") and hasattr(trainer, "_total_train_tokens")
    return module in _MODULES or module.startswith("sentence_transformers.")
