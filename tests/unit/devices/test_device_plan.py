"""The device plan over a table of real machines and models."""

import math
from dataclasses import replace

import pytest
import transformers

from decentra.config import Manifest, ModelSize, ModelSpec
from decentra.config.manifest import ADAPTER
from decentra.config.sections import StopSpec
from decentra.devices.footprint import activation_bytes, peer_memory
from decentra.devices.forecast import USABLE_DEVICE_FRACTION
from decentra.devices.plan import DevicePlan, Machine, PlanRequest, needs_single_rank, plan_device
from decentra.devices.run_forecast import gpu_step_s
from decentra.errors import ConfigError
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.size import measure_model_size
from decentra.runtime.devices import Accelerator, narrowed_visibility
from decentra.runtime.units import GIB


def cards(name: str, *free_gib: float, has_bf16: bool = True) -> tuple[Accelerator, ...]:
    return tuple(
        Accelerator(f"cuda:{index}", name, int(gib * GIB), has_bf16)
        for index, gib in enumerate(free_gib)
    )


def mac(free_gib: int, for_gpu_gib: int) -> Machine:
    gpu = Accelerator("mps:0", "Apple GPU", for_gpu_gib * GIB, shares_memory=True)
    return Machine(free_gib * GIB, (gpu,))


MACHINES = {
    "laptop": Machine(12 * GIB),
    "T4": Machine(11 * GIB, cards("Tesla T4", 14.6, has_bf16=False)),
    "Radeon VII": Machine(28 * GIB, (Accelerator("cuda:0", "VII", 15 * GIB, False, is_rocm=True),)),
    "RTX 3060": Machine(28 * GIB, cards("RTX 3060", 11.2)),
    "RX 7900 XTX": Machine(28 * GIB, cards("Radeon RX 7900 XTX", 23.5)),
    "two RTX 4090": Machine(60 * GIB, cards("RTX 4090", 22.8, 23.4)),
    "two RTX 4090, one busy": Machine(60 * GIB, cards("RTX 4090", 3.0, 23.4)),
    "MacBook 16": mac(11, 10),
    "MacBook 64": mac(54, 48),
    "Slurm": Machine(200 * GIB, cards("A100", 39.0, 39.0), "CUDA_VISIBLE_DEVICES=2,3"),
}


def llama(billions: float, num_layers: int, hidden_size: int, *, is_adapter: bool) -> Manifest:
    num_parameters = int(billions * 1e9)
    vocab_size = 128_256
    size = ModelSize(
        dense_parameters=num_parameters,
        quantizable_parameters=num_parameters - 2 * vocab_size * hidden_size,
        num_layers=num_layers,
        hidden_size=hidden_size,
        num_heads=hidden_size // 128,
        vocab_size=vocab_size,
        layer_activations=20 * hidden_size,
        trainable_dense=num_parameters // 400 if is_adapter else num_parameters,
    )
    files = {ADAPTER: ()} if is_adapter else {}
    return Manifest(name="a", model=ModelSpec(size=size, is_pretrained=True), files=files)


RUNS = {
    "1B adapter": llama(1.2, 16, 2048, is_adapter=True),
    "3B adapter": llama(3.2, 28, 3072, is_adapter=True),
    "8B adapter": llama(8.0, 32, 4096, is_adapter=True),
    "1B full": llama(1.2, 16, 2048, is_adapter=False),
    "2B full": llama(2.0, 24, 2048, is_adapter=False),
}
BOTH = ("cuda:0", "cuda:1")


def with_peers(run: str, num_peers: int | None) -> Manifest:
    return RUNS[run].model_copy(update={"stop": StopSpec(peers=num_peers)})


@pytest.mark.parametrize(
    ("machine", "run", "devices", "precision", "strategy", "bits"),
    [
        ("laptop", "1B adapter", ("cpu",), "fp32", "single", 32),
        ("laptop", "3B adapter", ("cpu",), "fp32", "single", 4),
        ("T4", "3B adapter", ("cuda:0",), "fp16", "single", 16),
        ("T4", "8B adapter", ("cuda:0",), "fp16", "single", 4),
        ("RTX 3060", "3B adapter", ("cuda:0",), "bf16", "single", 16),
        ("RTX 3060", "8B adapter", ("cuda:0",), "bf16", "single", 4),
        ("RX 7900 XTX", "8B adapter", ("cuda:0",), "bf16", "single", 16),
        ("two RTX 4090", "8B adapter", BOTH, "bf16", "ddp", 16),
        ("two RTX 4090", "2B full", BOTH, "bf16", "fsdp", 16),
        ("two RTX 4090, one busy", "8B adapter", ("cuda:1",), "bf16", "single", 16),
        ("MacBook 16", "3B adapter", ("mps:0",), "bf16", "single", 16),
        ("MacBook 64", "8B adapter", ("mps:0",), "bf16", "single", 16),
        ("Slurm", "1B full", BOTH, "bf16", "ddp", 16),
        ("Slurm", "2B full", BOTH, "bf16", "fsdp", 16),  # 32 GB, and 8 GB of DDP's buckets
    ],
)
def test_a_machine_gets_a_plan_that_fits_and_keeps_the_batch(
    machine: str, run: str, devices: tuple[str, ...], precision: str, strategy: str, bits: int
) -> None:
    plan = plan_device(MACHINES[machine], RUNS[run], PlanRequest(is_standalone=True))

    assert (plan.devices, plan.precision, plan.strategy) == (devices, precision, strategy)
    assert plan.workload.bits == bits
    assert plan.num_ranks == len(devices)
    assert plan.batch_size == 8
    need = peer_memory(RUNS[run], plan.workload)
    for accelerator in MACHINES[machine].accelerators:
        assert accelerator.device not in devices or need.device_bytes < accelerator.free_bytes
    assert need.host_bytes < MACHINES[machine].free_bytes


@pytest.mark.parametrize(
    ("run", "bits", "is_told"),
    [
        ("8B adapter", 4, True),
        ("1B adapter", 4, True),
        ("1B adapter", None, False),
        ("1B full", 4, False),
    ],
)
def test_a_peer_with_frozen_weights_in_4_bits_is_warned_of_peers_with_more(
    run: str, bits: int | None, is_told: bool
) -> None:
    plan = plan_device(MACHINES["RTX 3060"], RUNS[run], PlanRequest(bits=bits))
    assert any("init --bits 4" in reason for reason in plan.reasons) == is_told


@pytest.mark.parametrize("num_peers", [None, 1, 2])
def test_a_peer_gets_4_bits_only_if_the_run_sets_them(num_peers: int | None) -> None:
    run = with_peers("8B adapter", num_peers)
    with pytest.raises(ConfigError, match="decentra init --bits 4"):
        plan_device(MACHINES["RTX 3060"], run, PlanRequest())

    quantized = run.model_copy(update={"model": run.model.model_copy(update={"bits": 4})})
    assert plan_device(MACHINES["RTX 3060"], quantized, PlanRequest()).workload.bits == 4


@pytest.mark.parametrize("machine", ["RTX 3060", "T4"])
def test_a_plan_knows_the_longest_rows_that_fit(machine: str) -> None:
    def plan_for(length: int) -> DevicePlan:
        request = PlanRequest(batch_size=1, length=length, is_checkpointed=True)
        return plan_device(MACHINES[machine], RUNS["3B adapter"], request)

    longest = plan_for(128).max_row_tokens
    assert plan_for(longest).max_row_tokens == longest > 128
    with pytest.raises(ConfigError, match="max_length"):
        plan_for(longest + 1)


def test_the_micro_batch_shrinks_before_frozen_weights_lose_bits() -> None:
    plan = plan_device(MACHINES["RTX 3060"], RUNS["3B adapter"], PlanRequest())
    assert plan.workload.bits == 16
    assert plan.micro_batch_size < 8
    assert any("micro-batches" in reason for reason in plan.reasons)


def test_short_rows_need_neither_accumulation_nor_checkpointing() -> None:
    plan = plan_device(MACHINES["RX 7900 XTX"], RUNS["1B adapter"], PlanRequest(length=128))
    assert plan.accumulation_steps == 1
    assert not plan.workload.is_checkpointed


def fineweb_edu(batch_size: int) -> Manifest:
    """Returns a run with the dimensions of `peers/fineweb-edu.toml`."""
    size = ModelSize(
        dense_parameters=34_700_000,
        expert_parameters=75_500_000,
        active_parameters=44_000_000,
        num_layers=12,
        hidden_size=512,
        num_heads=8,
        vocab_size=49_152,
        layer_activations=9216,
        trainable_dense=34_700_000,
        trainable_experts=75_500_000,
    )
    sft = {"per_device_train_batch_size": batch_size, "max_length": 1024}
    return Manifest(name="a", model=ModelSpec(size=size, num_experts=16), sft=sft)


@pytest.mark.parametrize("gib", [7, 11, 15, 23])
@pytest.mark.parametrize("batch_size", [1, 2, 7, 26, 43, 64])
def test_a_gpu_gets_as_few_micro_batches_as_fit(gib: int, batch_size: int) -> None:
    run = fineweb_edu(batch_size)
    plan = plan_device(Machine(28 * GIB, cards("card", gib)), run, PlanRequest(num_experts=4))
    assert not plan.workload.is_checkpointed
    assert plan.max_held_experts == 16
    if plan.accumulation_steps > 1:
        larger = math.ceil(batch_size / (plan.accumulation_steps - 1))
        workload = replace(plan.workload, step_tokens=1024 * larger, num_experts=15)
        assert peer_memory(run, workload).device_bytes > USABLE_DEVICE_FRACTION * gib * GIB


@pytest.mark.parametrize("machine", ["laptop", "MacBook 16"])
def test_activations_do_not_fill_main_memory(machine: str) -> None:
    run = fineweb_edu(43)
    workload = plan_device(MACHINES[machine], run, PlanRequest()).workload
    assert workload.is_checkpointed or activation_bytes(run, workload) < 3 * GIB


def test_the_forecast_follows_the_plan() -> None:
    """Arithmetic limits large batches, and kernel launches limit a single row."""
    assert gpu_step_s(fineweb_edu(43)) == pytest.approx(43 * 1024 * 6 * 44e6 / 2e13)
    assert gpu_step_s(fineweb_edu(1)) == pytest.approx(0.042, abs=0.001)


def test_a_mac_counts_its_memory_once() -> None:
    with pytest.raises(ConfigError, match="more memory"):
        plan_device(mac(7, 10), RUNS["8B adapter"], PlanRequest())


def test_the_cpu_can_be_asked_for_on_a_machine_with_gpus() -> None:
    plan = plan_device(MACHINES["two RTX 4090"], RUNS["3B adapter"], PlanRequest(device="cpu"))
    assert (plan.devices, plan.precision, plan.workload.bits) == (("cpu",), "fp32", 32)


def test_devices_count_among_those_that_the_scheduler_granted() -> None:
    plan = plan_device(MACHINES["Slurm"], RUNS["8B adapter"], PlanRequest(device="cuda:1"))
    assert (plan.devices, plan.strategy) == (("cuda:1",), "single")
    with pytest.raises(ConfigError, match="numbered from 0 within CUDA_VISIBLE_DEVICES=2,3"):
        plan_device(MACHINES["Slurm"], RUNS["8B adapter"], PlanRequest(device="cuda:3"))


@pytest.mark.parametrize("device", ["gpu", "mps", "cuda:x", "cuda:-1", ""])
def test_a_device_that_the_machine_lacks_is_refused_with_the_choices(device: str) -> None:
    with pytest.raises(ConfigError, match="expected one of auto, cpu, cuda:0"):
        plan_device(MACHINES["T4"], RUNS["1B adapter"], PlanRequest(device=device))


def test_ranks_on_several_nodes_share_a_model_that_one_node_cannot_hold() -> None:
    run = llama(8.0, 32, 4096, is_adapter=False)
    with pytest.raises(ConfigError, match="more memory"):
        plan_device(MACHINES["Slurm"], run, PlanRequest())
    plan = plan_device(MACHINES["Slurm"], run, PlanRequest(num_ranks=8))
    assert (plan.devices, plan.strategy, plan.num_ranks) == (BOTH, "fsdp", 8)


def test_main_memory_must_hold_the_model_that_each_rank_builds() -> None:
    run = llama(8.0, 32, 4096, is_adapter=False)  # 30 GiB in fp32; the sidecar needs twice that
    node = cards("A100", *[39.0] * 8)
    assert plan_device(Machine(260 * GIB, node), run, PlanRequest()).strategy == "fsdp"
    with pytest.raises(ConfigError, match=r"8 ranks on this machine.*--ranks"):
        plan_device(Machine(200 * GIB, node), run, PlanRequest())

    as_a_rank_sees_it = Machine(200 * GIB, node[:1])
    plan_device(as_a_rank_sees_it, run, PlanRequest(num_ranks=8, num_local_ranks=4))
    with pytest.raises(ConfigError, match="--ranks"):
        plan_device(as_a_rank_sees_it, run, PlanRequest(num_ranks=8, num_local_ranks=8))


@pytest.mark.parametrize(
    ("is_standalone", "bits", "last_bits"), [(True, None, 4), (True, 16, 16), (False, None, 16)]
)
@pytest.mark.parametrize("machine", ["RTX 3060", "T4", "MacBook 64", "Slurm"])
def test_fallbacks_need_ever_less_memory(
    machine: str, is_standalone: bool, bits: int | None, last_bits: int
) -> None:
    run = RUNS["3B adapter"]
    request = PlanRequest(bits=bits, num_ranks=1, is_standalone=is_standalone)
    plan = plan_device(MACHINES[machine], run, request)
    assert plan.workload.bits == 16
    while plan.fallback is not None:
        failed_bytes = peer_memory(run, plan.workload).device_bytes
        plan = plan_device(MACHINES[machine], run, replace(request, fallback=plan.fallback))
        assert peer_memory(run, plan.workload).device_bytes < failed_bytes
        assert plan.workload.is_checkpointed
        assert plan.batch_size == run.batch_size
    assert (plan.workload.bits, plan.micro_batch_size) == (last_bits, 1)


@pytest.mark.parametrize(
    ("machine", "gib"), [("Radeon VII", 1.75), ("MacBook 64", 1.75), ("T4", 0), ("Slurm", 0)]
)
def test_attention_scores_count_without_a_fused_kernel(machine: str, gib: float) -> None:
    run = RUNS["8B adapter"]
    request = PlanRequest(batch_size=4, length=1024, is_checkpointed=True, is_standalone=True)
    workload = plan_device(MACHINES[machine], run, request).workload
    with_flash = peer_memory(run, replace(workload, scores_per_token=0))
    scores_bytes = peer_memory(run, workload).device_bytes - with_flash.device_bytes
    assert scores_bytes == pytest.approx(gib * GIB)


def test_requested_bits_are_followed_even_if_they_do_not_fit() -> None:
    plan = plan_device(MACHINES["RTX 3060"], RUNS["8B adapter"], PlanRequest(bits=16))
    assert plan.workload.bits == 16


def test_fsdp2_is_refused_for_a_quantized_model() -> None:
    request = PlanRequest(bits=4, strategy="fsdp")
    with pytest.raises(ConfigError, match="cannot shard quantized"):
        plan_device(MACHINES["two RTX 4090"], RUNS["8B adapter"], request)


def test_fsdp2_is_refused_on_a_cpu_where_the_trainer_would_ignore_it() -> None:
    request = PlanRequest(num_ranks=2, strategy="fsdp")
    with pytest.raises(ConfigError, match="needs accelerators"):
        plan_device(MACHINES["laptop"], RUNS["1B adapter"], request)


def test_fewer_ranks_than_cards_take_the_freest() -> None:
    machine = Machine(200 * GIB, cards("A100", 3.0, 38.0, 2.0, 39.0))
    plan = plan_device(machine, RUNS["8B adapter"], PlanRequest(num_ranks=2))
    assert plan.devices == ("cuda:1", "cuda:3")


def test_ranks_see_only_the_chosen_ones_of_the_granted_devices(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("HIP_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4, 6,GPU-7f")
    assert narrowed_visibility(["cuda:0", "cuda:2"]) == {"CUDA_VISIBLE_DEVICES": "4,GPU-7f"}


@pytest.mark.parametrize(
    ("free_gib", "num_ranks", "is_single"), [(15, None, True), (15, 2, False), (40, None, False)]
)
def test_two_cards_get_one_rank_if_only_offloading_fits(
    free_gib: int, num_ranks: int | None, is_single: bool
) -> None:
    dense = llama(1.5, 48, 2048, is_adapter=True)
    experts = {"expert_parameters": 29_000_000_000, "trainable_experts": 100_000_000}
    size = dense.model.size.model_copy(update=experts)
    model = ModelSpec(size=size, is_pretrained=True, num_experts=128)
    mixture = Manifest(name="a", model=model, files=dense.files)
    machine = Machine(60 * GIB, cards("card", free_gib, free_gib))
    assert plan_device(machine, mixture, PlanRequest(num_ranks=1)).workload.bits >= 8
    assert needs_single_rank(machine, mixture, PlanRequest(num_ranks=num_ranks)) == is_single


@pytest.mark.parametrize(
    ("width", "plan_request", "expected"),
    [
        (2048, PlanRequest(), ("bf16", 16)),
        (2048, PlanRequest(bits=4), ("bf16", 4)),
        (2048, PlanRequest(bits=32), ("fp32", 32)),
        (256, PlanRequest(), ("fp32", 32)),
    ],
)
def test_a_cpu_with_bf16_uses_it_for_wide_models(
    width: int, plan_request: PlanRequest, expected: tuple[str, int]
) -> None:
    run = llama(1.2, 16, width, is_adapter=True)
    plan = plan_device(Machine(30 * GIB, cpu_has_bf16=True), run, plan_request)
    assert (plan.precision, plan.workload.bits) == expected


def test_fp32_on_a_gpu_is_planned_with_its_larger_weights() -> None:
    run = RUNS["1B adapter"]
    half, full = (
        plan_device(MACHINES["T4"], run, PlanRequest(precision=precision, is_checkpointed=True))
        for precision in (None, "fp32")
    )
    assert (full.device, full.precision, full.workload.bits) == ("cuda:0", "fp32", 32)
    needs = [peer_memory(run, plan.workload).device_bytes for plan in (half, full)]
    assert needs[1] - needs[0] > 2 * run.model.size.dense_parameters


@pytest.mark.parametrize("machine", ["laptop", "RTX 3060"])
@pytest.mark.parametrize(("family", "is_eager"), [("gpt_oss", True), ("qwen3_moe", False)])
def test_a_family_without_sdpa_stores_its_scores(machine: str, family: str, is_eager: bool) -> None:
    run = llama(0.6, 8, 1024, is_adapter=True)
    config = transformers.AutoConfig.for_model(family, num_hidden_layers=1)
    size = measure_model_size(build_meta_model(config), with_experts=False)
    size = run.model.size.model_copy(update={"has_eager_attention": size.has_eager_attention})
    model = run.model.model_copy(update={"size": size})
    plan = plan_device(MACHINES[machine], run.model_copy(update={"model": model}), PlanRequest())
    assert bool(plan.workload.scores_per_token) == is_eager


def test_a_plan_knows_whether_it_depends_on_compilation() -> None:
    request = PlanRequest(is_compiled=True, is_checkpointed=False)
    run = RUNS["1B adapter"]
    verdicts = set()
    for gib in range(6, 30):
        plan = plan_device(Machine(60 * GIB, cards("GPU", gib)), run, request)
        needed = peer_memory(run, replace(plan.workload, is_compiled=False))
        assert plan.fits_uncompiled == (needed.device_bytes <= USABLE_DEVICE_FRACTION * gib * GIB)
        verdicts.add(plan.fits_uncompiled)
    assert verdicts == {False, True}


def test_a_plan_counts_the_padding_of_data_centre_gpus() -> None:
    machine = Machine(60 * GIB, (Accelerator("cuda:0", "H100", 79 * GIB, pad_to_multiple_of=128),))
    plan = plan_device(machine, RUNS["1B adapter"], PlanRequest(batch_size=4, length=130))
    assert plan.workload.step_tokens == 4 * 256
