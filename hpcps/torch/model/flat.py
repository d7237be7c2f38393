"""A worker's flat buffers: parameters and gradients concatenated, one buffer per space.

Where possible, a parameter is a view of the flat values, so that a pull writes straight into the model, and its
gradient is a view of the flat gradients, so that a push needs no copy. A parameter with another dtype or memory format
keeps its own storage, and its values are copied by logical index. If the parameters of a space are on a device, the
flat buffers exist both there and on the host (``torch/device/host_bridge.py``).
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Mapping, Sequence

import torch
from torch.utils import dlpack

from hpcps.core.layout import Route, Space, TensorSpec
from hpcps.errors import DataError
from hpcps.torch.device.arrays import as_array
from hpcps.torch.device.devices import pinnable_zeros
from hpcps.torch.device.host_bridge import ALIGNMENT_BYTES, Bridge, read_together
from hpcps.torch.device.stage import GradientBuffer
from hpcps.torch.intercept.patches import watch_arrays
from hpcps.torch.intercept.storage import CAN_MOVE_STORAGE, count_uses, is_exposed, mark_exposed, move_storage
from hpcps.worker.client import Array

__all__ = ["FlatTensors", "describe_parameters", "describe_shared_memory", "describe_tensor", "shaped", "wire_dtype"]

_WIRE = {
    torch.float16: torch.float32,
    torch.bfloat16: torch.float32,
    torch.float32: torch.float32,
    torch.float64: torch.float64,
    torch.complex64: torch.float32,
    torch.complex128: torch.float64,
}
_NAMES = {torch.float32: "float32", torch.float64: "float64"}


def wire_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the real dtype in which gradients of a dtype are summed."""
    return _WIRE[dtype]


def describe_tensor(param: torch.Tensor, name: str, *, param_group: int = 0, whole: bool = False) -> TensorSpec:
    """Describe a trainable parameter for the other ranks.

    Raises:
        DataError: the parameter has no shape yet, or its dtype is not supported.
    """
    if torch.nn.parameter.is_lazy(param):
        raise DataError(
            f"cannot train parameter {name!r}: it belongs to a lazy module and has no shape yet; call the model on one"
            " batch before creating the DistributedOptimizer"
        )
    wire = _WIRE.get(param.dtype)
    if wire is None:
        raise DataError(
            f"cannot train parameter {name!r}: its dtype is {param.dtype}, need one of"
            f" {', '.join(str(dtype) for dtype in _WIRE)}; convert it or freeze it"
        )
    numel = param.numel() * (2 if param.is_complex() else 1)
    shape = tuple(param.shape) or (1,) if whole else ()
    return TensorSpec(name=name, numel=numel, dtype=_NAMES[wire], param_group=param_group, shape=shape)


def describe_parameters(
    param_groups: Sequence[Mapping[str, object]], names: Mapping[int, str], *, whole: bool = False
) -> tuple[list[torch.nn.Parameter], tuple[TensorSpec, ...]]:
    """Return an optimizer's trainable parameters, in its order, and their descriptions for the servers.

    Args:
        param_groups: the optimizer's parameter groups.
        names: parameter names by ``id``; a tied parameter has its first name in the model.
        whole: whether the optimizer needs unsplit tensors.

    Raises:
        DataError: a parameter's dtype is not supported.
    """
    params: list[torch.nn.Parameter] = []
    specs: list[TensorSpec] = []
    for group_index, group in enumerate(param_groups):
        for param in group["params"]:  # type: ignore[attr-defined]
            if not param.requires_grad:
                continue
            name = names.get(id(param), f"param_groups[{group_index}][{len(params)}]")
            specs.append(describe_tensor(param, name, param_group=group_index, whole=whole))
            params.append(param)
    return params, tuple(specs)


class FlatTensors:
    """The flat values and gradients of a model.

    Args:
        params: the trainable parameters, in the order of ``specs``.
        specs: their descriptions.
        route: the shards that partition the flat spaces.
        host_gradients: the send buffer of each space's gradients; if None, nothing is sent and all buffers stay on the
            parameters' device.

    Attributes:
        gradients: the flat gradient of each space.
        has_new_values: the last `collect` found other values, and not only writes, which may change nothing.
    """

    def __init__(
        self,
        params: Sequence[torch.nn.Parameter],
        specs: Sequence[TensorSpec],
        *,
        route: Route,
        host_gradients: Mapping[Space, Array] | None,
    ) -> None:
        self.params = list(params)
        self.names = [spec.name for spec in specs]
        self.has_new_values = False
        self._route = route
        watch_arrays(mark_exposed)
        sizes: dict[Space, int] = {}
        starts: dict[Space, list[int]] = {}
        self._ranges: list[tuple[int, int]] = []
        for spec in specs:
            begin = sizes.get(spec.space, 0)
            starts.setdefault(spec.space, []).append(begin)
            sizes[spec.space] = begin + spec.numel
            self._ranges.append((begin, sizes[spec.space]))
        kinds = {name: dtype for dtype, name in _NAMES.items()}
        space_devices = self._find_devices(specs)
        host = torch.device("cpu")
        grads = {
            space: torch.from_numpy(host_gradients[space])
            if host_gradients
            else torch.zeros(size, dtype=kinds[space.dtype], device=space_devices.get(space, host))
            for space, size in sizes.items()
            if size
        }
        first_device = next(iter(space_devices.values()), None)  # the reducer copies from one device
        bridged = {space: each for space, each in space_devices.items() if host_gradients and each == first_device}
        self.values = {
            space: pinnable_zeros(len(flat), flat.dtype) if space in bridged else torch.zeros_like(flat)
            for space, flat in grads.items()
        }
        self._bridges = {
            space: Bridge(device, self.values[space], grads[space], starts=starts[space])
            for space, device in bridged.items()
            if space in self.values
        }
        self.gradients = {
            space: self._bridges[space].gradient if space in self._bridges else GradientBuffer(flat)
            for space, flat in grads.items()
        }
        local_grads = {space: buffer.local for space, buffer in self.gradients.items()}
        self._spaces = [spec.space for spec in specs]
        self.value_views: list[torch.Tensor] = []
        self.grad_views: list[torch.Tensor] = []
        for param, space, (begin, end) in zip(self.params, self._spaces, self._ranges, strict=True):
            self.grad_views.append(shaped(local_grads.get(space), begin, end, param))
            self.value_views.append(self._view_values(space, begin, end, param))
            _adopt(param, self.value_views[-1])
        for bridge in self._bridges.values():
            bridge.fetch_values()
        self._seen = [_state(param) for param in self.params]
        self.keys_of: list[list[int]] = [[] for _ in self.params]
        for shard in route.shards:
            for tensor in sorted({piece.tensor for piece in shard.pieces}):
                self.keys_of[tensor].append(shard.key)

    def shard_values(self) -> list[Array]:
        """Return the values of every shard as array views of the flat buffers."""
        return self._cut(self.values)

    def shard_grads(self) -> list[Array]:
        """Return the gradients of every shard as array views of the flat buffers."""
        return self._cut({space: buffer.host for space, buffer in self.gradients.items()})

    def _find_devices(self, specs: Sequence[TensorSpec]) -> dict[Space, torch.device]:
        """Return the device of each space whose parameters are all on the same accelerator."""
        devices: dict[Space, set[torch.device]] = {}
        for param, spec in zip(self.params, specs, strict=True):
            devices.setdefault(spec.space, set()).add(param.device)
        found = {space: next(iter(each)) for space, each in devices.items() if len(each) == 1}
        # Complex values need even offsets and shards have no padding, so such parameters are copied one by one.
        complex_spaces = {spec.space for param, spec in zip(self.params, specs, strict=True) if param.is_complex()}
        return {
            space: device for space, device in found.items() if device.type != "cpu" and space not in complex_spaces
        }

    # --- transfers between device and host ------------------------------------------------------------

    def note_summed(self, *, is_host_current: bool) -> None:
        """See `Bridge.note_summed`."""
        for bridge in self._bridges.values():
            bridge.note_summed(is_host_current=is_host_current)

    def invalidate_gradients(self) -> None:
        """Mark the host's gradients as stale at the end of a step."""
        for bridge in self._bridges.values():
            bridge.is_host_current = False

    def wait_uploads(self) -> None:
        """Wait for pending uploads. Call this before writing the host's values or gradients."""
        for bridge in self._bridges.values():
            bridge.wait_uploads()

    def invalidate_gradient(self, index: int) -> None:
        """Mark the host's copy of a parameter's gradient as stale."""
        bridge = self._bridges.get(self._spaces[index])
        if bridge is not None:
            bridge.is_host_current = False

    @property
    def devices(self) -> set[torch.device]:
        """The devices that hold flat gradients in addition to the host."""
        return {bridge.device for bridge in self._bridges.values()}

    def device_gradient(self, key: int) -> torch.Tensor | None:
        """Return a shard's device gradient, or None if it exists only on the host."""
        shard = self._route.shards[key]
        if shard.space not in self._bridges:
            return None
        return self.gradients[shard.space].local[shard.begin : shard.begin + shard.numel]

    def fetch_gradients(self, keys: Collection[int]) -> None:
        """Copy some shards' gradients to the host if the script changed them or they were never exchanged."""
        for space, bridge in self._bridges.items():
            shards = [shard for shard in self._route.shards if shard.space == space]
            wanted = [shard for shard in shards if shard.key in keys]
            if bridge.is_host_current or not wanted:
                continue
            bridge.is_host_current = len(wanted) == len(shards)
            parts = [slice(shard.begin, shard.begin + shard.numel) for shard in wanted]
            bridge.fetch_gradients([slice(None)] if bridge.is_host_current else parts)

    # --- values ---------------------------------------------------------------------------------------

    def install(self) -> None:
        """Copy the flat values into the parameters that are not, or no longer, views of them."""
        for bridge in self._bridges.values():
            bridge.install()
        with torch.no_grad():
            for index, param in enumerate(self.params):
                if param.data_ptr() != self.value_views[index].data_ptr():
                    param.copy_(self.value_views[index])
                self._seen[index] = _state(param)

    def collect(self) -> list[int]:
        """Return the parameters that the script visibly changed, and copy those with separate storage back."""
        edited = self._check_bridges()
        own = [
            index
            for index, (param, view) in enumerate(zip(self.params, self.value_views, strict=True))
            if param.data_ptr() != view.data_ptr()
        ]
        changed = {index for index, param in enumerate(self.params) if _state(param) != self._seen[index]}
        if any(self.params[index].data_ptr() != self._seen[index][1] for index in changed):
            if shared := describe_shared_memory(list(zip(self.names, self.params, strict=True))):
                raise DataError(f"cannot train the model on servers: {shared}")
            for index in own:
                self._release_former(index)
        with torch.no_grad():
            pairs = [(self.params[index], self.value_views[index]) for index in own]
            differing = list(itertools.compress(own, _differ(pairs)))
            for index in differing:
                self.value_views[index].copy_(self.params[index])
        self.has_new_values = bool(differing or edited)
        changed = changed.difference(own).union(differing)
        changed |= {index for index, space in enumerate(self._spaces) if space in edited}
        for space in {self._spaces[index] for index in changed}.intersection(self._bridges):
            self._bridges[space].fetch_values()
        return sorted(changed)

    def _view_values(self, space: Space, begin: int, end: int, param: torch.nn.Parameter) -> torch.Tensor:
        if (bridge := self._bridges.get(space)) is None:
            return shaped(self.values.get(space), begin, end, param)
        shift = bridge.shift_of(begin)
        return shaped(bridge.values, begin + shift, end + shift, param)

    def _release_former(self, index: int) -> None:
        """Stop writing to the former ``p.data`` of a parameter that has left the buffer: the script may hold it."""
        view = self.value_views[index]
        param = self.params[index]
        is_alike = view.numel() > 0 and view.shape == param.shape
        if not is_alike or view.data_ptr() != self._seen[index][1]:
            return
        with torch.inference_mode(False):
            unused = self._view_values(self._spaces[index], *self._ranges[index], param)
        if CAN_MOVE_STORAGE and not is_exposed(view):  # a numpy array would keep the old address
            move_storage(view)
        elif count_uses(view) > count_uses(unused):
            raise DataError(
                f"cannot train {self.names[index]!r} on servers: the script has given it other memory and still holds"
                " its former data, in a tensor, array or state_dict that a step would overwrite; clone or delete that,"
                " or change the parameter in place"
            )
        self.value_views[index] = unused

    def _check_bridges(self) -> set[Space]:
        """Return the spaces whose device values the script changed, and mark changed gradients as stale."""
        changes = read_together([bridge.changed() for bridge in self._bridges.values()])
        edited = set()
        for space, (values, grads) in zip(self._bridges, changes, strict=True):
            self._bridges[space].is_host_current &= not grads
            if values:
                edited.add(space)
        return edited

    def is_pushed(self, index: int, gradient: torch.Tensor) -> bool:
        """Whether a push reads this gradient in place."""
        view = self.grad_views[index]
        is_alike = type(gradient) is type(view) and gradient.layout == view.layout
        return self._spaces[index] not in self._bridges and is_alike and gradient.data_ptr() == view.data_ptr()

    def _cut(self, flats: Mapping[Space, torch.Tensor]) -> list[Array]:
        arrays = {space: as_array(flat) for space, flat in flats.items()}
        return [arrays[shard.space][shard.begin : shard.begin + shard.numel] for shard in self._route.shards]


def _differ(pairs: Sequence[tuple[torch.Tensor, torch.Tensor]]) -> list[bool]:
    """Whether each parameter differs from its flat values, with one synchronization per device."""
    found = {
        index: not torch.equal(own, flat.to(own)) for index, (own, flat) in enumerate(pairs) if own.device.type == "cpu"
    }
    others = [index for index in range(len(pairs)) if index not in found]
    flags = [(pairs[index][0] != pairs[index][1].to(pairs[index][0])).any() for index in others]
    found |= zip(others, read_together(flags), strict=True)
    return [found[index] for index in range(len(pairs))]


def _state(param: torch.Tensor) -> tuple[int, int]:
    """A value that changes when a script writes to a parameter or replaces its storage; misses ``p.data.clamp_()``."""
    return param._version, param.data_ptr()


def _adopt(param: torch.nn.Parameter, view: torch.Tensor) -> None:
    """Copy a parameter into the flat buffer and, if possible, make it a view of that buffer.

    A single process steps the device's buffer in place, without gaps; there a misaligned parameter keeps its storage.
    """
    is_aligned = view.device.type == "cpu" or view.data_ptr() % ALIGNMENT_BYTES == 0
    with torch.no_grad():
        view.copy_(param)
        if param.dtype == view.dtype and param.device == view.device and param.is_contiguous() and is_aligned:
            param.data = view


def shaped(flat: torch.Tensor | None, begin: int, end: int, param: torch.nn.Parameter) -> torch.Tensor:
    """View a range of a flat tensor in a parameter's shape, complex values as pairs. ``flat`` is None if empty."""
    if flat is None or begin == end:
        return torch.empty_like(param, dtype=_WIRE[param.dtype] if not param.is_complex() else param.dtype)
    # Use a separate storage object, so that saving part of a model does not save the whole buffer.
    own: torch.Tensor = dlpack.from_dlpack(dlpack.to_dlpack(flat[begin:end]))  # type: ignore[attr-defined]
    if param.is_complex():
        return torch.view_as_complex(own.view(*param.shape, 2))
    return own.view(param.shape)


def describe_shared_memory(
    trained: Sequence[tuple[str, torch.Tensor]], others: Sequence[tuple[str, torch.Tensor]] = ()
) -> str:
    """Name a trained tensor that shares elements with another tensor, and the remedy; empty if there is none."""
    named = [*trained, *others]
    spans = sorted((str(each.device), *_span(each), at) for at, (_, each) in enumerate(named) if _has_memory(each))
    for position, (device, _, end, at) in enumerate(spans):
        for other_device, other_begin, _, other in spans[position + 1 :]:
            if other_device != device or other_begin >= end:
                break
            if min(at, other) < len(trained) and _overlap(named[at][1], named[other][1]):
                first, second = (named[index][0] for index in sorted((at, other)))
                return (
                    f"{first!r} shares its memory with {second!r}; tie them by assigning the parameter itself before"
                    f" the optimizer is made, as in {_in_python(second)} = {_in_python(first)}, or take the view in"
                    " forward"
                )
    return ""


def _has_memory(tensor: torch.Tensor) -> bool:
    is_plain = not torch.nn.parameter.is_lazy(tensor) and tensor.layout == torch.strided
    return is_plain and tensor.numel() > 0 and tensor.data_ptr() != 0


def _span(tensor: torch.Tensor) -> tuple[int, int]:
    """Return the addresses of the first byte and behind the last one."""
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.itemsize


def _overlap(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Whether two tensors with overlapping spans share an element; columns of one matrix do not."""
    if first.data_ptr() == second.data_ptr() or first.itemsize != second.itemsize:
        return True
    end = max(_span(first)[1], _span(second)[1])
    begin = first.data_ptr()
    marks = torch.zeros((end - begin) // first.itemsize, dtype=torch.bool, device="cpu")
    marks.as_strided(first.shape, first.stride()).fill_(True)
    return bool(marks.as_strided(second.shape, second.stride(), (second.data_ptr() - begin) // first.itemsize).any())


def _in_python(name: str) -> str:
    """Spell a parameter's name as an expression: ``1.weight`` is ``model[1].weight``."""
    return re.sub(r"\.(\d+)(?=\.|$)", r"[\1]", f"model.{name}")
