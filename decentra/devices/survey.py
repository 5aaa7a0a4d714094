"""Detects this machine's free memory and accelerators, and passes them to the device planner.

The planner (`decentra.devices.plan`) chooses the devices, precision and parallelism for a run,
given its manifest. A peer may train with several ranks, one per GPU. It also has a sidecar, a
separate process that handles networking.
"""

from dataclasses import replace

from decentra.config import Manifest
from decentra.devices.footprint import default_batch
from decentra.devices.memory import free_memory_bytes
from decentra.devices.plan import (
    DevicePlan,
    Machine,
    PlanRequest,
    choose_accelerators,
    is_named,
    needs_single_rank,
    plan_device,
)
from decentra.errors import ConfigError
from decentra.runtime import activity, devices, job
from decentra.runtime.ranks import Ranks


def read_machine(device: str = "auto") -> Machine:
    """Returns this machine's free memory and accelerators.

    Call this after forking the sidecar, because CUDA must not be initialised before a fork.

    Args:
        device: The value of `--device`. Querying an accelerator allocates memory on it, so only
            matching accelerators are queried. If there is no match, all accelerators are queried
            so that the error message can list them.
    """
    if device == "cpu":
        return Machine(free_memory_bytes(), cpu_has_bf16=devices.cpu_has_bf16())
    visible = devices.visible_devices()
    matching_devices = [name for name in visible if is_named(name, device)]
    accelerators = []
    problems = [] if visible else devices.find_driver_problems()
    for name in matching_devices or visible:
        try:
            accelerators.append(devices.read_accelerator(name))
        except RuntimeError as error:
            problems.append(f"{name} cannot be used: {str(error)[:600]}")
    visibility = devices.describe_visibility()
    return Machine(
        free_memory_bytes(),
        tuple(accelerators),
        visibility,
        tuple(problems),
        devices.cpu_has_bf16(),
    )


def plan_local_device(manifest: Manifest, request: PlanRequest) -> DevicePlan:
    """Returns the device plan for a run, based on this machine's currently free memory.

    Raises:
        ConfigError: If the requested device is unavailable or the run does not fit in memory.
    """
    return plan_device(read_machine(request.device), manifest, request)


def choose_ranks(manifest: Manifest, request: PlanRequest) -> tuple[int, dict[str, str]]:
    """Returns the number of local ranks and the environment variables that hide unused devices.

    Args:
        manifest: The run's manifest.
        request: The user's settings. By default, one rank is started per suitable accelerator.

    Raises:
        ConfigError: If the requested device is unavailable or there are fewer devices than ranks.
    """
    machine = read_machine(request.device)
    if needs_single_rank(machine, manifest, request):
        activity.print_line(
            "at the maximum sequence length, the model does not fit with one rank per GPU, "
            "so this peer uses one GPU; --ranks N overrides that"
        )
        request = replace(request, num_ranks=1)
    num_ranks = request.num_ranks
    selected_devices = [accelerator.device for accelerator in choose_accelerators(machine, request)]
    if not selected_devices:
        return num_ranks or 1, {}
    _check_device_for_each(num_ranks or len(selected_devices), selected_devices)
    if selected_devices == devices.visible_devices():
        return len(selected_devices), {}
    return len(selected_devices), devices.narrowed_visibility(selected_devices)


def plan_job(manifest: Manifest, request: PlanRequest) -> DevicePlan:
    """Returns the device plan for the current torchrun rank, listing only that rank's device.

    This is a collective call that all ranks must make. Each rank queries its own device, and all
    ranks plan for the minimum capabilities across devices so that their plans match.

    Raises:
        ConfigError: If a node has fewer devices than ranks or the run does not fit in memory.
    """
    ranks = job.connect(request.device)
    machine = read_machine(_rank_device(request.device))
    accelerator = machine.accelerators[0] if machine.accelerators else None
    local_stats = [
        machine.free_bytes,
        accelerator.free_bytes if accelerator else 0,
        accelerator.has_bf16 if accelerator else machine.cpu_has_bf16,
    ]
    host_bytes, device_bytes, has_bf16 = ranks.minimum(local_stats)
    machine = replace(machine, free_bytes=host_bytes, cpu_has_bf16=bool(has_bf16))
    if accelerator is not None:
        combined = replace(accelerator, free_bytes=device_bytes, has_bf16=bool(has_bf16))
        machine = replace(machine, accelerators=(combined,))
    return plan_device(machine, manifest, _combine_requests(manifest, request, ranks))


def _combine_requests(manifest: Manifest, request: PlanRequest, ranks: Ranks) -> PlanRequest:
    """Combines the requests of all ranks by taking the maximum of each requirement.

    Requests can differ because only rank 0 can read the assigned experts from the state folder,
    and because an environment variable may be set on only one node. Ranks that used different
    numbers of micro-batches would deadlock.
    """
    _, length = default_batch(manifest)
    num_experts = manifest.experts_per_peer if request.num_experts is None else request.num_experts
    demands = [num_experts, request.length or length, job.num_local_ranks(), request.fallback or 0]
    num_experts, length, num_local_ranks, fallback = ranks.maximum(demands)
    return replace(
        request,
        num_experts=num_experts,
        length=length,
        num_ranks=ranks.num_ranks,
        num_local_ranks=num_local_ranks,
        fallback=fallback or None,
    )


def _rank_device(name: str) -> str:
    """Returns this rank's accelerator among those matching `name`, or `name` if none match."""
    if name == "cpu":
        return name
    matching_devices = [device for device in devices.visible_devices() if is_named(device, name)]
    if not matching_devices:
        return name
    _check_device_for_each(job.num_local_ranks(), matching_devices)
    return matching_devices[job.local_rank() % len(matching_devices)]


def _check_device_for_each(num_ranks: int, usable: list[str]) -> None:
    if len(usable) < num_ranks:
        raise ConfigError(
            f"{num_ranks} ranks on this machine need a device each, "
            f"but can use only {', '.join(usable)}; start fewer ranks, or use --device cpu"
        )
