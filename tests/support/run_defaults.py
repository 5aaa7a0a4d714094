"""Lists the present defaults of the kinds of runs that benchmarks make, and compares them.

The product itself creates each run. A pretrained model's stand-in has its width, which decides the
learning rate, and needs no download. Constants outside the manifest are not seen.
"""

import json
import tomllib
from collections.abc import Callable, Mapping
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from torch import nn

from decentra import Swarm
from decentra.config import ADAPTER
from decentra.config.formats import IMPLIED
from decentra.runs.creating.recipe import Sharing, create_run
from decentra.runs.run_dir import RunDir
from tests.support.pretrained import pretrained

SECTIONS = ("mode", "model", "inner", "outer", "codec", "rounds", "stop", "sft", "placement")
SMOLLM2 = {"kind": "llama", "hidden_size": 576}
GRANITE = {"kind": "granitemoe", "hidden_size": 1024, "num_local_experts": 32}
SMALL = {"num_hidden_layers": 1, "intermediate_size": 16, "max_position_embeddings": 8192}

IMPLIED_SETTINGS = {
    "sft": IMPLIED.sft,
    "inner": {key: getattr(IMPLIED, key) for key in ("lr_decay", "lr_floor", "min_epoch_steps")},
    "stop": {"rounds": IMPLIED.sync_rounds},
    "codec": {"name": IMPLIED.dense_codec, "min_trainers": 0},
    "outer": {"judges_guests": False},
    "placement": {"fills_memory": False},
}

FlatSettings = dict[str, Any]  # by keys such as "codec.name"


def _fine_tuning(shape: Mapping[str, Any], run: Path, **options: Any) -> None:
    model = pretrained(run.with_name("model"), **SMALL, **shape)
    create_run(run, str(model), sharing=Sharing(num_peers=3), **options)


def _own_loop(run: Path, **options: Any) -> None:
    Swarm.create(run, nn.Linear(128, 128), **options)


KINDS: dict[str, Callable[[Path], object]] = {
    "adapter": partial(_fine_tuning, SMOLLM2),
    "async adapter": partial(_fine_tuning, SMOLLM2, settings={"mode": "async"}),
    "all weights": partial(_fine_tuning, SMOLLM2, is_full=True),
    "MoE adapter": partial(_fine_tuning, GRANITE),
    "async MoE adapter": partial(_fine_tuning, GRANITE, settings={"mode": "async"}),
    "pretraining": partial(create_run, sharing=Sharing(num_peers=4)),
    "fast host": partial(
        create_run, sharing=Sharing(num_peers=4), settings={"rounds": {"host_up": "1gbit"}}
    ),
    "crowd": partial(
        create_run, sharing=Sharing(num_peers=16), settings={"rounds": {"host_up": "1gbit"}}
    ),
    "sync pretraining": partial(create_run, settings={"mode": "sync"}),
    "own loop": partial(_own_loop, mode="sync"),
    "short own loop": partial(_own_loop, mode="sync", rounds=5),
}


@cache
def defaults_of(kind: str) -> FlatSettings:
    """Returns the settings of a new run of one of `KINDS`."""
    with TemporaryDirectory() as folder:
        run = RunDir(Path(folder) / "run")
        KINDS[kind](run.root)
        manifest = run.manifest()
        written = tomllib.loads(run.toml.read_text())
        rules = {name: written[name] for name in SECTIONS if name in written}
        for key in ("min_interval_s", "max_senders"):  # These follow from a benchmark's own model.
            rules["rounds"].pop(key, None)
        if manifest.is_adapter:
            adapter = json.loads(b"".join(map(run.read_initial_blob, manifest.files[ADAPTER])))
            rules["lora"] = {"rank": adapter["r"], "alpha": adapter["lora_alpha"]}
            rules["lora"]["is_on_dense_layers"] = bool(adapter["target_modules"])
    return _flatten(rules)


def changes_since(recorded: Mapping[str, FlatSettings]) -> list[str]:
    """Describes each default that has changed, come or gone since a result was recorded."""
    changes = set()
    implied = _flatten(IMPLIED_SETTINGS)
    for kind, old in recorded.items():
        new = defaults_of(kind)
        for key in old.keys() | new.keys():
            before = old.get(key, implied.get(key, "unset"))
            after = new.get(key, implied.get(key, "unset"))
            if before != after:
                changes.add(f"`{key}` from {before} to {after}")
    return sorted(changes)


def _flatten(table: Mapping[str, Any], prefix: str = "") -> FlatSettings:
    flat = {}
    for key, value in table.items():
        if isinstance(value, Mapping):
            flat |= _flatten(value, f"{prefix}{key}.")
        else:
            flat[prefix + key] = value
    return flat
