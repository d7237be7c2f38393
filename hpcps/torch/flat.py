"""The flat spaces on a worker: parameters and gradients laid end to end, space by space.

Where it can be, a parameter's memory is a range of the flat values, so that a pull writes straight into
the model, and its gradient a range of the flat gradients, so that a push reads straight from it. A parameter
of another dtype or memory order keeps its own memory, and values are copied by logical index. Where the parameters
of a space are on a device, so are flat values and gradients, beside those of the host (``bridge.py``).
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Mapping, Sequence

import torch
from torch.utils import dlpack

from hpcps.core.plan import Route, Space, TensorSpec
from hpcps.errors import DataError
from hpcps.torch.arrays import as_array
from hpcps.torch.host_bridge import Bridge, read_together
from hpcps.worker.client import Array, Bytes

__all__ = ["FlatTensors", "describe_parameters", "describe_tensor", "shaped", "wire_dtype"]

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
    """In which real dtype gradients of a dtype are summed."""
    return _WIRE[dtype]


def describe_tensor(param: torch.Tensor, name: str, *, param_group: int = 0, whole: bool = False) -> TensorSpec:
    """A trainable parameter as other ranks know it.

    Raises:
        DataError: it has no shape yet, or a dtype that cannot be trained.
    """
    if torch.nn.parameter.is_lazy(param):
        raise DataError(
            f"cannot train parameter {name!r}: it is of a lazy module and has no shape yet; call the model on one batch"
            " before DistributedOptimizer is made"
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
    """The trainable parameters of an optimizer, in its order, and what servers need to know of each.

    Args:
        param_groups: of the optimizer.
        names: name by ``id`` of the parameter; the model's first name for a tied one.
        whole: the optimizer needs whole tensors.

    Raises:
        DataError: a parameter's dtype cannot be trained.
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
    """Flat values and gradients of a model.

    Args:
        params: trainable parameters, in the order of the specs.
        specs: their description.
        route: the shards that cut the flat space.
        allocate: makes the memory of the gradients, which will be sent; None: nobody is there to send them to, and all
            stays where the parameters are.
    """

    def __init__(
        self,
        params: Sequence[torch.nn.Parameter],
        specs: Sequence[TensorSpec],
        *,
        route: Route,
        allocate: Callable[[int], Bytes] | None,
    ) -> None:
        self.params = list(params)
        self.names = [spec.name for spec in specs]
        self._route = route
        sizes: dict[Space, int] = {}
        for spec in specs:
            sizes[spec.space] = sizes.get(spec.space, 0) + spec.numel
        kinds = {name: dtype for dtype, name in _NAMES.items()}
        places, host = self._find_places(specs), torch.device("cpu")
        self.values = {
            space: torch.zeros(size, dtype=kinds[space[0]], device=host if allocate else places.get(space, host))
            for space, size in sizes.items()
            if size
        }
        self._grads = {
            space: torch.from_numpy(allocate(values.nbytes).view(space[0])) if allocate else torch.zeros_like(values)
            for space, values in self.values.items()
        }
        self._bridges = {
            space: Bridge(device, self.values[space], self._grads[space])
            for space, device in places.items()
            if allocate and space in self.values
        }
        near_values = self.values | {space: bridge.values for space, bridge in self._bridges.items()}
        near_grads = self._grads | {space: bridge.grads for space, bridge in self._bridges.items()}
        begins = dict.fromkeys(sizes, 0)
        self.value_views: list[torch.Tensor] = []
        self.grad_views: list[torch.Tensor] = []
        for param, spec in zip(self.params, specs, strict=True):
            space = spec.space
            begin, end = begins[space], begins[space] + spec.numel
            begins[space] = end
            self.value_views.append(shaped(near_values.get(space), begin, end, param))
            self.grad_views.append(shaped(near_grads.get(space), begin, end, param))
            _adopt(param, self.value_views[-1])
        for bridge in self._bridges.values():
            bridge.fetch_values()
        self._spaces = [spec.space for spec in specs]
        self._seen = [_state(param) for param in self.params]
        self.keys_of: list[list[int]] = [[] for _ in self.params]
        self.tensors_of: list[list[int]] = []
        for shard in route.shards:
            tensors = sorted({piece.tensor for piece in shard.pieces})
            self.tensors_of.append(tensors)
            for tensor in tensors:
                self.keys_of[tensor].append(shard.key)

    def shard_values(self) -> list[Array]:
        """The values of every shard as numpy ranges of the flat space."""
        return self._cut(self.values)

    def shard_grads(self) -> list[Array]:
        """The gradients of every shard, likewise."""
        return self._cut(self._grads)

    def _find_places(self, specs: Sequence[TensorSpec]) -> dict[Space, torch.device]:
        """The device of each space whose parameters are all on one."""
        devices: dict[Space, set[torch.device]] = {}
        for param, spec in zip(self.params, specs, strict=True):
            devices.setdefault(spec.space, set()).add(param.device)
        found = {space: next(iter(each)) for space, each in devices.items() if len(each) == 1}
        # complex numbers must lie at even places, for which no shard has room: they cross one by one
        complex_spaces = {spec.space for param, spec in zip(self.params, specs, strict=True) if param.is_complex()}
        return {
            space: device for space, device in found.items() if device.type != "cpu" and space not in complex_spaces
        }

    # --- what crosses between a device and the host ---------------------------------------------------

    def leave(self, key: int) -> Callable[[], bool] | None:
        """The gradient of a shard is whole: let it go to the host. Returns what tells that it is there; None: it is."""
        shard = self._route.shards[key]
        bridge = self._bridges.get(shard.space)
        return bridge.leave(shard.begin, shard.begin + shard.numel) if bridge is not None else None

    def clear_gradient(self, key: int) -> None:
        """The gradient of a shard is void."""
        shard = self._route.shards[key]
        bridge = self._bridges.get(shard.space)
        near = bridge.grads if bridge is not None else self._grads[shard.space]
        near[shard.begin : shard.begin + shard.numel].zero_()

    def has_finite_gradients(self) -> bool:
        """Whether all of them are finite, where they were computed."""
        near = self._grads | {space: bridge.grads for space, bridge in self._bridges.items()}
        return all(read_together([flat.isfinite().all() for flat in near.values()]))

    def show_gradients(self) -> None:
        """Where the host has the group's means: let the script see them."""
        for bridge in self._bridges.values():
            if bridge.is_told:
                bridge.show()

    def forget_gradients(self) -> None:
        """Those of a step that is over are void."""
        for bridge in self._bridges.values():
            bridge.is_told = False

    def settle(self) -> None:
        """Before the host's values or gradients are written."""
        for bridge in self._bridges.values():
            bridge.settle()

    def change_gradient(self, index: int) -> None:
        """A parameter's gradient is another one now."""
        bridge = self._bridges.get(self._spaces[index])
        if bridge is not None:
            bridge.is_told = False

    @property
    def devices(self) -> set[torch.device]:
        """Those that hold flat gradients beside the host."""
        return {bridge.device for bridge in self._bridges.values()}

    def near_gradient(self, key: int) -> torch.Tensor | None:
        """A shard's gradient where it is on a device."""
        shard = self._route.shards[key]
        bridge = self._bridges.get(shard.space)
        return bridge.grads[shard.begin : shard.begin + shard.numel] if bridge is not None else None

    def fetch_gradients(self, keys: Collection[int]) -> None:
        """Let the host have gradients of some shards that the script changed, or that were never exchanged."""
        for space, bridge in self._bridges.items():
            shards = [shard for shard in self._route.shards if shard.space == space]
            wanted = [shard for shard in shards if shard.key in keys]
            if bridge.is_told or not wanted:
                continue
            if len(wanted) == len(shards):
                bridge.fetch_grads()
            else:
                bridge.fetch_ranges([(shard.begin, shard.begin + shard.numel) for shard in wanted])

    # --- values ---------------------------------------------------------------------------------------

    def install(self) -> None:
        """Copy the flat values into the parameters that have memory of their own, or were given some since."""
        for bridge in self._bridges.values():
            bridge.install()
        with torch.no_grad():
            for index, (param, view) in enumerate(zip(self.params, self.value_views, strict=True)):
                if param.data_ptr() != view.data_ptr():
                    param.copy_(view)
                self._seen[index] = _state(param)

    def collect(self) -> list[int]:
        """Parameters that the script changed, as far as torch knows; those with memory of their own are copied back."""
        edited = self._look_over_bridges()
        own = [
            index
            for index, (param, view) in enumerate(zip(self.params, self.value_views, strict=True))
            if param.data_ptr() != view.data_ptr()
        ]
        changed = {index for index, param in enumerate(self.params) if _state(param) != self._seen[index]}
        with torch.no_grad():
            near = [index for index in own if self.params[index].device == self.value_views[index].device]
            pairs = [(self.params[index], self.value_views[index]) for index in near]
            unlike = _differ(pairs)
            changed = {index for index in changed if index not in near}.union(itertools.compress(near, unlike))
            for index in changed.intersection(own):
                self.value_views[index].copy_(self.params[index])
        changed |= {index for index, space in enumerate(self._spaces) if space in edited}
        for space in {self._spaces[index] for index in changed}.intersection(self._bridges):
            self._bridges[space].fetch_values()
        return sorted(changed)

    def _look_over_bridges(self) -> set[Space]:
        """Spaces whose values the script changed on a device; its gradients there are noted too."""
        spaces = list(self._bridges)
        edited = set()
        for space, (values, grads) in zip(
            spaces, read_together([self._bridges[space].look() for space in spaces]), strict=True
        ):
            self._bridges[space].is_told &= not grads
            if values:
                edited.add(space)
        return edited

    def is_pushed(self, index: int, gradient: torch.Tensor) -> bool:
        """True if a push reads a parameter's gradient where it lies."""
        return self._spaces[index] not in self._bridges and gradient is self.grad_views[index]

    def _cut(self, flats: Mapping[Space, torch.Tensor]) -> list[Array]:
        arrays = {space: as_array(flat) for space, flat in flats.items()}
        return [arrays[shard.space][shard.begin : shard.begin + shard.numel] for shard in self._route.shards]


def _differ(pairs: Sequence[tuple[torch.Tensor, torch.Tensor]]) -> list[bool]:
    """By parameter, whether it is another than its range of the flat values; on devices all are asked at once."""
    found = {
        index: not torch.equal(own, flat.to(own.dtype))
        for index, (own, flat) in enumerate(pairs)
        if own.device.type == "cpu"
    }
    others = [index for index in range(len(pairs)) if index not in found]
    flags = [(pairs[index][0] != pairs[index][1].to(pairs[index][0].dtype)).any() for index in others]
    found |= zip(others, read_together(flags), strict=True)
    return [found[index] for index in range(len(pairs))]


def _state(param: torch.Tensor) -> tuple[int, int]:
    """What changes when a script writes into a parameter, or gives it other memory; not by ``p.data.clamp_()``."""
    return param._version, param.data_ptr()


def _adopt(param: torch.nn.Parameter, view: torch.Tensor) -> None:
    """Copy a parameter's values into the flat space, and let it live there where it can."""
    with torch.no_grad():
        view.copy_(param)
        if param.dtype == view.dtype and param.device == view.device and param.is_contiguous():
            param.data = view


def shaped(flat: torch.Tensor | None, begin: int, end: int, param: torch.nn.Parameter) -> torch.Tensor:
    """A range of a flat tensor in the shape of a parameter, a complex one as pairs; an empty range needs no tensor."""
    if flat is None or begin == end:
        return torch.empty_like(param, dtype=_WIRE[param.dtype] if not param.is_complex() else param.dtype)
    # a storage of its own, so that who saves a part of a model saves no more
    own: torch.Tensor = dlpack.from_dlpack(dlpack.to_dlpack(flat[begin:end]))  # type: ignore[attr-defined]
    if param.is_complex():
        return torch.view_as_complex(own.view(*param.shape, 2))
    return own.view(param.shape)
