"""Defaults follow from values, whether those are named, left out, or come from a file."""

import re
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from torch import nn

from decentra import Swarm
from decentra.config import Settings
from decentra.runs.creating import defaults
from decentra.runs.creating.recipe import Sharing, create_run
from decentra.runs.run_dir import RunDir
from tests.support.command_line import REPOSITORY
from tests.support.mixtures import save_mixture
from tests.support.run_defaults import defaults_of

TINY = {"model": {"config": {"num_hidden_layers": 1, "hidden_size": 32}}}
# By the guide's name for it, the kind of run in `tests.support.run_defaults`.
KINDS_IN_GUIDE = {
    "sync, LoRA": "adapter",
    "sync, LoRA on an MoE": "MoE adapter",
    "sync, `--full`": "all weights",
    "sync, from scratch": "sync pretraining",
    "async, LoRA": "async adapter",
    "async, LoRA on an MoE": "async MoE adapter",
    "async, from scratch": "pretraining",
    "custom loop": "own loop",
    "custom loop, sync with up to 6 rounds": "short own loop",
}

Create = Callable[[Path, Settings], object]


def from_scratch(run: Path, settings: Settings) -> object:
    return create_run(run, settings={**TINY, **settings})


def short_own_loop(run: Path, settings: Settings) -> object:
    return Swarm.create(run, nn.Linear(8, 8), rounds=3, settings=settings)


def on_a_mixture(run: Path, settings: Settings) -> object:
    base = run.with_name("base")
    if not base.exists():
        save_mixture(base)
    return create_run(run, str(base), settings=settings)


def written(run: Path) -> dict[str, Any]:
    return tomllib.loads((run / "run.toml").read_text()) | {"name": ""}


@pytest.mark.slow_variants
@pytest.mark.parametrize("create", [from_scratch, short_own_loop, on_a_mixture])
def test_naming_a_default_changes_nothing(create: Create, tmp_path: Path) -> None:
    create(tmp_path / "usual", {})
    usual = written(tmp_path / "usual")
    keys = [("outer", "optimizer"), ("codec", "name"), ("placement", "experts_per_peer")]
    for table, key in keys:
        if key in usual.get(table, {}):
            create(tmp_path / key, {table: {key: usual[table][key]}})
            named = written(tmp_path / key)
            if key == "experts_per_peer":  # A named share also applies to larger GPUs.
                named[table]["fills_memory"] = usual[table]["fills_memory"]
            assert named == usual, key


def test_a_run_from_a_file_derives_again_what_was_derived(tmp_path: Path) -> None:
    from_scratch(tmp_path / "first", {"sft": {"weight_decay": 0.25}})
    file = tmp_path / "first/run.toml"
    file.write_text(file.read_text().replace("\nadam_beta2 = 0.95", "\nadam_beta2 = 0.5"))
    dense = {"codec": {"name": "int4"}}
    many = Sharing(num_peers=64)

    again = create_run(tmp_path / "again", rules=file, sharing=many, settings=dense)
    assert again.outer.lr == defaults.DENSE_OUTER_LR
    chosen = {"sft": {"weight_decay": 0.25, "adam_beta2": 0.5}}
    create_run(tmp_path / "direct", sharing=many, settings=TINY | chosen | dense)
    assert written(tmp_path / "again") == written(tmp_path / "direct")


def test_a_rate_that_was_chosen_for_another_codec_is_named(tmp_path: Path) -> None:
    from_scratch(tmp_path / "first", {"outer": {"lr": 3.0}})
    dense = {"codec": {"name": "int4"}}
    with pytest.warns(UserWarning, match=r"outer\.lr=3.0 for the codec topk512"):
        again = create_run(tmp_path / "again", rules=tmp_path / "first/run.toml", settings=dense)
    assert again.outer.lr == 3.0

    diloco = {"outer": {"optimizer": "nesterov"}}
    other = create_run(tmp_path / "other", rules=tmp_path / "first/run.toml", settings=diloco)
    assert other.outer.lr == 0.7


def test_the_guide_has_the_outer_rule_and_the_codecs_that_init_chooses() -> None:
    guide = (REPOSITORY / "docs/aggregation.md").read_text()
    for name, kind in KINDS_IN_GUIDE.items():
        settings = defaults_of(kind)
        deltas = settings.get("codec.name", "int2")  # see `Manifest.codec_name`
        cells = [
            f"`{settings['outer.optimizer']}`",
            f"{settings['outer.lr']:g}",
            f"`{deltas}`",
            f"`{settings.get('codec.experts', deltas)}`",
            f"`{settings['codec.updates']}`" if "codec.updates" in settings else "the same",
        ]
        assert re.findall(rf"^\| {re.escape(name)} \| (.*) \|$", guide, re.M) == [" | ".join(cells)]


@pytest.mark.parametrize(("outer", "codec"), [({}, "int2"), ({"optimizer": "mean"}, None)])
def test_a_fast_host_sends_dense_updates_only_with_momentum(tmp_path, outer, codec):
    create_run(tmp_path / "run", settings={"rounds": {"host_up": "1gbit"}, "outer": outer})
    assert RunDir(tmp_path / "run").manifest().codec.updates == codec
