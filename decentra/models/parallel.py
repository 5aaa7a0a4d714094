"""Spreads a model of transformers over the ranks of a job, with torch's DDP or FSDP2.

Both work with a share of the experts that changes while the peer trains.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from decentra.models.experts import named_projections, unfreeze_experts


class FollowingDDP(DistributedDataParallel):
    """DDP that follows the share: it builds its buckets anew when other parameters are trained.

    `Swarm` makes such changes on all ranks between the same two steps, and gives all the same
    weights. Attributes that DDP lacks are the model's.

    Args:
        model: The model, on its device.
        device: That device. Frozen experts may lie elsewhere.
    """

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        parameters = model.named_parameters()
        elsewhere = [name for name, value in parameters if value.device.type != device.type]
        self._set_params_and_buffers_to_ignore_for_model(model, elsewhere)  # type: ignore[no-untyped-call]
        # Some families have parameters that only choose experts, and so get no gradient.
        super().__init__(
            model, init_sync=False, find_unused_parameters=True, gradient_as_bucket_view=True
        )
        self.broadcast_buffers = False
        self._bucketed = self._trained_parameters()

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        trained = self._trained_parameters()
        if trained != self._bucketed:
            self._bucketed = trained
            state = self.__getstate__()  # type: ignore[no-untyped-call]
            del self.reducer, self.logger  # they keep the old shapes alive
            self.__setstate__(state)  # type: ignore[no-untyped-call]
        return super().forward(*inputs, **kwargs)  # type: ignore[no-untyped-call]

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            return getattr(super().__getattr__("module"), name)

    def _trained_parameters(self) -> list[tuple[int, int]]:
        trained = [parameter for parameter in self.module.parameters() if parameter.requires_grad]
        return [(id(parameter), parameter.numel()) for parameter in trained]


def shard_model(model: Any, device: torch.device, *, trains_whole_experts: bool) -> None:
    """Shards a model with FSDP2, layer by layer, and so moves it to the device.

    Args:
        model: The model, in host memory. It has no optimizer yet.
        device: This rank's device.
        trains_whole_experts: All experts then get fp32 shards, because FSDP2 fixes their shapes.
            Those of other peers still take no gradient and no optimizer state. Below an adapter
            they stay packed, and every rank has all of them.
    """
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    if trains_whole_experts:
        unfreeze_experts(model)
    unsharded: set[nn.Parameter] = set()
    for projection in named_projections(model).values():
        if projection.frozen is not None:
            projection.to(device)
            unsharded.update([projection.weight, *projection.frozen.parameters()])

    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    layer_classes = model._no_split_modules or ()
    layers = [module for module in model.modules() if type(module).__name__ in layer_classes]
    for module in [*reversed(layers), model]:  # inner ones first
        fully_shard(module, mesh=mesh, ignored_params=unsharded)
