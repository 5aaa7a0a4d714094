"""An organiser's files cannot make a peer run code, read its own files, or run out of memory."""

import asyncio
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from huggingface_hub import constants

from decentra.config import ADAPTER, Manifest, manifest_from_bytes
from decentra.config.resolve import resolve
from decentra.deltas.fragments.layout import pack_layout, unpack_layout
from decentra.errors import ConfigError, IntegrityError
from decentra.hub import sanitiser
from decentra.hub.auxiliary_files import PART_BYTES, check_part
from decentra.ids import DENSE, Digest, ModuleId, compute_digest, get_experts
from decentra.models.hf.adapter_config import check_adapter_limits, load_adapter_config
from decentra.models.hf.export import write_listed_tensors, write_small_files
from decentra.models.hf.meta_model import config_from_bytes, load_model_config
from decentra.models.hf.pretrained import load_model
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.protocol.auth.invite import parse_invite
from decentra.runs.creating.recipe import create_run
from decentra.runs.exporting.export import pull
from decentra.runs.exporting.trained_model import TrainedModel, write_result
from decentra.runs.loading import load_for_inference
from decentra.runs.reading.fetch import fetch_model
from decentra.runs.run_dir import RunDir
from decentra.train import Run
from tests.support.in_process import decentra
from tests.support.mixtures import save_mixture
from tests.support.pretrained import pretrained
from tests.support.processes import LocalCluster

pytestmark = pytest.mark.filterwarnings("ignore:.*ignoring")


@pytest.fixture(autouse=True)
def _no_unpickling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "load", lambda *_, **__: pytest.fail("torch.load was called"))


@pytest.fixture(scope="module")
def honest(tmp_path_factory: pytest.TempPathFactory) -> RunDir:
    root = tmp_path_factory.mktemp("honest")
    create_run(root / "run", str(pretrained(root / "base")))
    return RunDir(root / "run")


@pytest.fixture
def run(honest: RunDir, tmp_path: Path) -> Run:
    return peer_copy_of(honest, tmp_path)


def peer_copy_of(honest: RunDir, tmp_path: Path) -> Run:
    """Returns a peer's copy of the run. Tests edit its files, as if they evaded the sanitiser."""
    manifest = honest.manifest()
    files = {}
    for name, (only_part,) in manifest.files.items():
        files[name] = (honest.initial_checkpoint / only_part).read_bytes()
    sanitiser.write(tmp_path / "peer", files)
    return Run(tmp_path / "peer", manifest)


def update_json(path: Path, **changes: Any) -> None:
    values = json.loads(path.read_text()) if path.exists() else {}
    path.write_text(json.dumps(values | changes))


# ---------------------------------------------------------------- code and local files


@pytest.mark.parametrize("shard", ["weights.dat", "../model.safetensors", "/etc/a.safetensors"])
def test_an_index_names_only_safetensors_in_its_folder(shard: str, run: Run) -> None:
    (run.folder / "weights.dat").write_bytes(b"a pickle")
    update_json(run.folder / "model.safetensors.index.json", weight_map={"lm_head.weight": shard})
    with pytest.raises(IntegrityError, match=r"\.safetensors"):
        run.model(bits=32)


def test_an_adapter_beside_a_model_is_not_loaded_with_it(run: Run) -> None:
    shutil.copy(run.folder / ADAPTER, run.folder)
    (run.folder / "adapter_model.bin").write_bytes(b"a pickle")
    assert not any("lora" in name for name in load_model(run.folder).state_dict())


@pytest.mark.parametrize("file", ["tokenizer_config.json", "special_tokens_map.json"])
@pytest.mark.parametrize("key", ["vocab", "vocab_file", "init_inputs"])
def test_a_tokenizer_reads_no_local_file(file: str, key: str, tmp_path: Path) -> None:
    notes = tmp_path / "notes.txt"
    notes.write_text("[UNK]\nsecret\n")
    update_json(tmp_path / "tokenizer_config.json", tokenizer_class="BertTokenizer")
    value = [str(notes)] if key == "init_inputs" else str(notes)
    update_json(tmp_path / file, **{key: value})
    assert "secret" not in load_tokenizer(tmp_path).get_vocab()


def test_a_vocabulary_cannot_be_a_path(run: Run) -> None:
    update_json(run.folder / "tokenizer.json", model={"type": "WordPiece", "vocab": "/etc/passwd"})
    with pytest.raises(IntegrityError, match="has no vocabulary"):
        run.tokenizer()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"peft_type": "MULTITASK_PROMPT_TUNING"}, "expected an adapter of type"),
        ({"peft_type": "PROMPT_TUNING", "num_virtual_tokens": 3}, "expected a LoRA adapter"),
        ({"megatron_config": {"a": 1}, "megatron_core": "os"}, "megatron_config"),
        ({"corda_config": {"cache_file": "notes"}}, "corda_config"),
        ({"r": 10**9}, "rank 1 to"),
        ({"rank_pattern": {"q_proj": 10**8}}, "parameters"),
    ],
)
def test_a_peer_builds_only_a_plain_lora_adapter(
    changes: dict[str, Any], message: str, run: Run
) -> None:
    update_json(run.folder / ADAPTER, **changes)
    with pytest.raises(IntegrityError, match=message):
        run.model(bits=32)


def test_a_run_cannot_name_a_local_base_model() -> None:
    adapter = {"peft_type": "LORA", "base_model_name_or_path": "/models/private"}
    assert b"private" not in sanitiser.sanitise(ADAPTER, json.dumps(adapter).encode())


def test_a_run_cannot_choose_the_code_or_the_cost_of_generation() -> None:
    settings = {
        "top_p": 0.9,
        "num_beams": 10**6,
        "cache_implementation": "quantized",
        "custom_generate": "someone/code",
        "num_return_sequences": 10**6,
    }
    allowed = sanitiser.sanitise("generation_config.json", json.dumps(settings).encode())
    assert json.loads(allowed) == {"top_p": 0.9}


def test_the_base_of_a_pulled_adapter_cannot_be_a_folder_of_the_user(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    pretrained(tmp_path / "models/private")
    run.model(bits=32).save_pretrained(tmp_path / "pulled")
    update_json(run.folder / ADAPTER, base_model_name_or_path="models/private")
    write_small_files(tmp_path / "pulled", {ADAPTER: sanitiser.read(run.folder, ADAPTER)}, None)
    with pytest.raises(ConfigError, match="no model on the Hugging Face Hub"):
        load_for_inference(tmp_path / "pulled")


def test_a_configuration_cannot_refer_to_another_one() -> None:
    values = {"model_type": "llava", "vision_config": {"model_type": "dpt", "backbone": "notes"}}
    with pytest.raises(IntegrityError, match="backbone"):
        config_from_bytes(json.dumps(values).encode())


@pytest.mark.parametrize(
    "fields",
    [
        {"hub": "/models/private"},
        {"hub": "models/private"},
        {"hub": "owner/name@main"},
        {"hub": "../name@" + "1" * 40},
        {"name": "run\x1b[2J"},
        {"description": "nice\rlicence: none"},
        {"sft": {"report_to": "wandb"}},
        {"sft": {"chat_template_path": "someone/repo"}},
        {"sft": {"loss_type": "someone/repo"}},
        {"sft": {"per_device_train_batch_size": -1}},
        {"sft": {"gradient_accumulation_steps": 10**9}},
        {"model": {"size": {"dense_parameters": 10**400}}},
    ],
    ids=lambda fields: ascii(fields)[:50],
)
def test_a_hostile_manifest_is_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(ConfigError) as refusal:
        manifest_from_bytes(json.dumps({"name": "run"} | fields).encode())
    assert str(refusal.value).isprintable()


# ---------------------------------------------------------------- sizes


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"num_hidden_layers": 10**9}, r"expected at most \d+ layers"),
        ({"num_hidden_layers": 3}, "declares dense_parameters"),
        ({"vocab_size": 10**10}, "declares dense_parameters"),
    ],
)
def test_a_model_of_another_size_than_announced_is_refused(
    changes: dict[str, Any], message: str, run: Run
) -> None:
    update_json(run.folder / "config.json", **changes)
    with pytest.raises(IntegrityError, match=message):
        run.model(bits=32)
    if changes.get("vocab_size"):
        with pytest.raises(IntegrityError, match="belongs to another model"):
            load_model(run.folder)
        decentra("eval", str(run.folder), "--data", __file__).refused(5, "belongs to another model")


@pytest.mark.parametrize(
    "values",
    [
        {"model_type": "llava", "text_config": {"model_type": "qwen2", "num_hidden_layers": 10**9}},
        {"model_type": "gpt_neo", "max_position_embeddings": 10**6},
    ],
    ids=["lists", "buffers"],
)
def test_a_configuration_is_built_under_limits(
    values: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decentra.models.hf.meta_model.BUILD_CPU_S", 2)
    with pytest.raises(IntegrityError, match=r"MiB of memory|specifies buffers"):
        config_from_bytes(json.dumps(values).encode())


@pytest.mark.parametrize(
    "template",
    [
        "{{ 'a' * 500000000 }}",
        "{{ messages[0].content * 10000 }}",
        "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}",
        "{% if 'secret' in messages[0].content %}{{ messages[0].content * 10**9 }}{% endif %}",
    ],
    ids=["memory", "length", "time", "only on real rows"],
)
def test_a_chat_template_is_tried_under_limits(
    template: str, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decentra.models.hf.tokenizer.TEMPLATE_CPU_S", 1)
    (run.folder / "chat_template.jinja").write_text(template)
    chat = [{"role": "user", "content": "a secret"}, {"role": "assistant", "content": "Yes."}]
    path = run.folder.with_name("chats.jsonl")
    path.write_text(json.dumps({"messages": chat}))
    with pytest.raises(IntegrityError, match="the chat template"):
        run.prepare_rows([path], {})


def test_a_tokenizer_is_tried_under_limits(run: Run) -> None:
    grow = {"type": "Replace", "pattern": {"String": "a"}, "content": "a" * 50}
    normalizer = {"type": "Sequence", "normalizers": [grow] * 3}
    update_json(run.folder / "tokenizer.json", normalizer=normalizer)
    with pytest.raises(IntegrityError, match="the tokenizer"):
        run.tokenizer()


@pytest.mark.parametrize(
    ("shape", "module"),
    [((10**6, 10**6), DENSE), ((10**9, 0), "experts"), ((1,), "expert.0.999999999")],
)
def test_a_layout_is_no_larger_than_announced(
    shape: tuple[int, ...], module: str, honest: RunDir
) -> None:
    layout_file = pack_layout([("a", shape, ModuleId(module))], {})
    with pytest.raises(IntegrityError, match="manifest"):
        unpack_layout(layout_file, resolve(honest.manifest()))


def test_empty_tensors_do_not_make_a_layout_large(honest: RunDir) -> None:
    manifest = honest.manifest()
    model = manifest.model.model_copy(update={"num_experts": 4096})
    tensors = [(str(number), (4096, 0), ModuleId("experts")) for number in range(257)]
    with pytest.raises(IntegrityError, match=r"expected at most \d+ tensors"):
        unpack_layout(
            pack_layout(tensors, {}), resolve(manifest.model_copy(update={"model": model}))
        )


def test_the_name_of_a_fragment_does_not_fill_memory() -> None:
    """`status` and `history` read such names from the host."""
    assert len(get_experts(ModuleId("expert.0.999999"))) <= 4096


def test_settings_do_not_grow_without_bounds_in_the_sanitiser() -> None:
    nested = b'{"top_k":' + b"[" * 200 + b"0," * 50_000 + b"0" + b"]" * 200 + b"}"
    with pytest.raises(IntegrityError, match="at most"):
        sanitiser.sanitise("generation_config.json", nested)


@pytest.mark.filterwarnings("ignore:.*corda_config")
def test_an_adapter_does_not_pass_its_trial_by_failing_in_it(run: Run) -> None:
    """PEFT would fill the huge matrices first, and only then refuse."""
    update_json(run.folder / ADAPTER, rank_pattern={"q_proj": 10**8}, init_lora_weights="corda")
    with pytest.raises(ConfigError, match="PEFT cannot build"):
        check_adapter_limits(
            load_model_config(run.folder), load_adapter_config(run.folder / "adapter"), 1000
        )


def test_the_adapters_of_experts_are_no_larger_than_announced(tmp_path: Path) -> None:
    create_run(tmp_path / "run", str(save_mixture(tmp_path / "base")))
    run = peer_copy_of(RunDir(tmp_path / "run"), tmp_path)
    # PEFT would follow the pattern, but decentra builds these adapters itself.
    update_json(run.folder / ADAPTER, r=1024, rank_pattern={".*": 1})
    with pytest.raises(IntegrityError, match="parameters"):
        run.model(bits=32)
    files = {name: sanitiser.read(run.folder, name) for name in run.manifest.small_files}
    with pytest.raises(IntegrityError, match="parameters"):
        write_result(tmp_path, TrainedModel(run.manifest, files, {}), None)


def test_the_list_of_tensor_names_cannot_inflate_the_export(tmp_path: Path) -> None:
    names = json.dumps({f"copy{index}": ["b", "float32", [4]] for index in range(100)}).encode()
    with pytest.raises(IntegrityError, match="far more"):
        write_listed_tensors(
            tmp_path, {sanitiser.EXPORTED_TENSORS_FILE: names}, {"b": torch.zeros(4)}, None
        )


def test_one_part_cannot_be_named_many_times() -> None:
    files = {"model.safetensors": (Digest("a" * 64),) * 1000}
    manifest = Manifest(name="run", files=files, file_sizes={"model.safetensors": PART_BYTES})
    with pytest.raises(IntegrityError, match="declares"):
        check_part(manifest, "model.safetensors", 0, bytes(PART_BYTES))


# ---------------------------------------------------------------- from a real host


def replace_file(run: RunDir, name: str, data: bytes, num_bytes: int | None = None) -> None:
    """Edits a run as its organiser could. `num_bytes` is the size that the manifest announces."""
    (run.initial_checkpoint / compute_digest(data)).write_bytes(data)
    manifest = json.loads((run.root / "manifest.json").read_text())
    manifest["files"][name] = [compute_digest(data)]
    manifest["file_sizes"][name] = len(data) if num_bytes is None else num_bytes
    (run.root / "manifest.json").write_text(json.dumps(manifest))


@pytest.fixture
def hostile(honest: RunDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunDir:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return RunDir(Path(shutil.copytree(honest.root, tmp_path / "run")))


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Any]:
    """Returns a function that hosts a run and returns its invite."""
    with LocalCluster(tmp_path) as world:
        yield lambda run: world.invite_of(world.host(run).start())


@pytest.mark.slow
def test_only_known_files_and_keys_reach_the_disk(
    hostile: RunDir, host: Any, tmp_path: Path
) -> None:
    (config_digest,) = hostile.manifest().files["config.json"]
    config = (hostile.initial_checkpoint / config_digest).read_bytes()
    replace_file(
        hostile, "config.json", b'{"\\u0061uto_map": {"AutoModel": "a/b--c.D"},' + config[1:]
    )
    unknown = ["Makefile", "../outside", "custom_generate/generate.py", "adapter_config.json"]
    for name in unknown:
        replace_file(hostile, name, b"{}")
    replace_file(hostile, "model.safetensors", b"longer than announced", num_bytes=4)
    invite = parse_invite(host(hostile))

    with pytest.warns(UserWarning, match="ignoring files.*Makefile"):
        folder = asyncio.run(fetch_model(invite))
    assert not any((folder / name).exists() for name in unknown)
    assert "auto_map" not in json.loads((folder / "config.json").read_text())
    with pytest.raises(IntegrityError, match="does not have the 4 bytes"):
        asyncio.run(pull(invite, tmp_path / "pulled"))
    assert not (tmp_path / "pulled").exists()


@pytest.mark.trial
def test_a_run_that_does_not_fit_is_not_fetched(hostile: RunDir, host: Any, tmp_path: Path) -> None:
    replace_file(hostile, "model.safetensors", b"a part", num_bytes=1 << 50)
    invite = host(hostile)
    decentra("fetch-model", invite).refused(2, "GB are free")
    decentra("pull", invite, str(tmp_path / "pulled")).refused(2, "GB are free")
    assert not list((tmp_path / "state").rglob("model/*"))
