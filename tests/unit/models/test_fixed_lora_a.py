"""The A matrices of a run's adapter stay frozen when TRL switches to a reference and back."""

from __future__ import annotations

import pytest
from peft import LoraConfig
from torch import nn

from decentra.hf.pretrained import add_ffa_lora


@pytest.mark.parametrize("has_second_adapter", [False, True])
def test_switching_adapters_does_not_unfreeze_a(has_second_adapter: bool) -> None:
    config = LoraConfig(r=2, target_modules=["0"])
    model = add_ffa_lora(nn.Sequential(nn.Linear(4, 4)), config)
    if has_second_adapter:
        model.add_adapter("ref", config)
        model.set_adapter("ref")
        model.set_adapter("default")
    else:
        with model.disable_adapter():
            pass
    trained = [name for name, parameter in model.named_parameters() if parameter.requires_grad]
    assert trained == ["base_model.model.0.lora_B.default.weight"]
