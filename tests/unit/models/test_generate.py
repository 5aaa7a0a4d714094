"""Generation continues beyond the model's positions, and stops at an EOS token."""

import pytest
import torch

from decentra.errors import ConfigError
from decentra.models.generate import generate, generate_batch
from tests.support.tiny import tiny_model

# Its positions are a table, so it fails on a longer text.
GPT2 = {
    "model_type": "gpt2",
    "vocab_size": 64,
    "n_positions": 8,
    "n_embd": 16,
    "n_head": 2,
    "n_layer": 1,
}


@pytest.mark.parametrize("num_prompt_tokens", [1, 7, 8, 30])
def test_generation_continues_beyond_the_positions(num_prompt_tokens: int) -> None:
    model = tiny_model(GPT2).eval()
    prompt_T = torch.arange(num_prompt_tokens)
    assert len(generate(model, prompt_T, 21, temperature=1.0, top_k=None)) == 21


def test_an_eos_token_ends_the_text() -> None:
    model = tiny_model(GPT2).eval()
    prompt_T = torch.arange(7)  # one position is left, so the token ends a call of `generate`
    first = generate(model, prompt_T, 1, temperature=0.0, top_k=None)
    model.generation_config.eos_token_id = int(first)
    assert generate(model, prompt_T, 20, temperature=0.0, top_k=None).equal(first)


def test_a_token_without_an_embedding_is_refused() -> None:
    with pytest.raises(ConfigError, match="vocabulary size is 256"):
        generate(tiny_model(), torch.tensor([256]), 1, temperature=0.0, top_k=None)


@pytest.mark.parametrize("temperature", [0.0, 1.0])
def test_the_models_own_decoding_settings_have_no_effect(temperature: float) -> None:
    model = tiny_model().eval()

    def answer() -> list[list[int]]:
        torch.manual_seed(0)
        text = generate(model, torch.tensor([1, 2]), 12, temperature=temperature, top_k=None)
        return [text.tolist(), *generate_batch(model, [[1, 2]], 12, is_greedy=not temperature)]

    expected = answer()
    first = expected[0][0]
    all_settings = [
        {"num_beams": 4, "num_return_sequences": 2, "length_penalty": 3.0, "early_stopping": True},
        {"no_repeat_ngram_size": 1, "encoder_no_repeat_ngram_size": 1, "repetition_penalty": 5.0},
        {"bad_words_ids": [[first]], "suppress_tokens": [first], "begin_suppress_tokens": [first]},
        {"sequence_bias": [[[7], 50.0]], "forced_eos_token_id": 7, "guidance_scale": 3.0},
        {"do_sample": True, "top_p": 0.01, "min_p": 0.9, "typical_p": 0.1, "temperature": 9.0},
        {"max_time": 1e-9, "max_length": 3, "min_new_tokens": 12, "stop_strings": ["a"]},
    ]
    for settings in all_settings:
        model.generation_config.update(**settings)
        assert answer() == expected, settings
