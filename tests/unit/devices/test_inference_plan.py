"""A model that only answers gets the most bits that fit, on the best device."""

import pytest

from decentra.config import ModelSize
from decentra.devices.inference_plan import InferencePlan, plan_inference
from decentra.devices.plan import Machine
from decentra.errors import ConfigError
from decentra.runtime.devices import Accelerator

GB = 10**9
MIXTURE = ModelSize(dense_parameters=1 * GB, expert_parameters=8 * GB)


@pytest.mark.parametrize(
    ("gpu_gb", "memory_gb", "expected"),
    [
        (24, 64, InferencePlan("cuda:0", "bf16", 16)),
        (10, 64, InferencePlan("cuda:0", "bf16", 4)),
        (2, 64, InferencePlan("cpu", "fp32", 32)),
        (2, 6, InferencePlan("cpu", "fp32", 4, is_on_disk=True)),
    ],
)
def test_if_it_may_quantize_bits_are_given_up_before_the_device(
    gpu_gb: int, memory_gb: int, expected: InferencePlan
) -> None:
    machine = Machine(memory_gb * GB, (Accelerator("cuda:0", "GPU", gpu_gb * GB, has_bf16=True),))
    assert plan_inference(machine, MIXTURE, may_quantize=True) == expected


def test_a_model_that_does_not_fit_is_refused() -> None:
    with pytest.raises(ConfigError, match="more memory"):
        plan_inference(Machine(1 * GB), MIXTURE)


def test_a_model_is_quantized_only_if_the_user_asks_for_it() -> None:
    gpu = (Accelerator("cuda:0", "GPU", 10 * GB, has_bf16=True),)
    assert plan_inference(Machine(64 * GB, gpu), MIXTURE) == InferencePlan("cpu", "fp32", 32)
    with pytest.raises(ConfigError, match="fits with --bits 4"):
        plan_inference(Machine(6 * GB, gpu), MIXTURE)
    assert plan_inference(Machine(6 * GB, gpu), MIXTURE, 4) == InferencePlan("cuda:0", "bf16", 4)
