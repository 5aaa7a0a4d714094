"""Makes runs that train our decoder, from nothing or from a checkpoint. No network."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from decentra.config import Manifest, TrainSpec
from decentra.data.domains import embedded_domains, held_out_digests
from decentra.data.tokens import (
    BYTES,
    MAX_BYTE_VOCAB,
    FileTokenizer,
    check_vocabulary,
    load_tokenizer,
)
from decentra.delta.flat import gather
from decentra.errors import ConfigError
from decentra.hf.checkpoint import Checkpoint, open_checkpoint
from decentra.hf.companions import files_beside, pack
from decentra.hf.convert import parameter_shapes
from decentra.model.decoder import build_model, layout_for
from decentra.runs.create import draft_of, freeze, new_run, rules_of
from decentra.runs.rundir import RunDir


def create(
    root: Path,
    source: Path | None,
    settings: Sequence[str],
    model: Path | None = None,
    tokenizer: Path | None = None,
) -> tuple[RunDir, Manifest]:
    """``decentra init``: freeze the manifest, make the run key and the first weights. Raises
    ConfigError; never overwrites a run.

    ``model``: a checkpoint's folder, whose shape, weights and tokenizer the run starts from.
    ``tokenizer``: a ``tokenizer.json`` for a model from nothing.
    """
    run = new_run(root)
    with ExitStack() as stack:
        start = None if model is None else stack.enter_context(open_checkpoint(model))
        marks, rules = _tokenizer(start, tokenizer), rules_of(run, source)
        own = [] if marks is None else [f'data.tokenizer="{marks.digest}"']
        if start is not None:
            own += _settings_of(start, rules)
        elif marks is not None:
            own.append(f"model.vocab_size={marks.num_tokens}")
        draft = draft_of(rules, own, settings)
        if marks is not None or draft.model.vocab_size > MAX_BYTE_VOCAB:
            check_vocabulary(marks or BYTES, draft.model.vocab_size, "init")
        if start is not None and set(parameter_shapes(draft.model).items()) != set(
            start.shapes.items()
        ):
            raise ConfigError(
                f"init: a setting changes the shape of the model in {start.folder}; leave model.* out, or start from nothing"
            )
        state = (
            build_model(draft.model, draft.seed).state_dict() if start is None else start.state()
        )
        files, blobs = pack(
            {}
            if model is None
            else {name: path.read_bytes() for name, path in files_beside(model).items()}
        )
        blobs |= {} if marks is None else {marks.digest: marks.data}
        are_ours = set(draft.data.domains) <= set(embedded_domains())
        data = draft.data.model_dump() | (
            {"held_out": held_out_digests(draft.data)} if are_ours else {}
        )
        return run, freeze(
            run,
            draft,
            layout_for(draft),
            partial(gather, state),
            blobs,
            is_new=start is not None,
            data=data,
            files=files,
        )


def _tokenizer(start: Checkpoint | None, given: Path | None) -> FileTokenizer | None:
    """The run's own, None where bytes are the tokens. Raises ConfigError."""
    if start is None:
        return None if given is None else load_tokenizer(given)
    if given is not None:
        raise ConfigError(f"init: {start.folder} brings its own tokenizer: leave --tokenizer out")
    found = start.tokenizer()
    return found if isinstance(found, FileTokenizer) else None


def _settings_of(start: Checkpoint, rules: Manifest) -> list[str]:
    """Where the run begins with a checkpoint."""
    own = [
        f"model={json.dumps(start.spec.model_dump(mode='json'))}",
        f"data.seq_len={min(rules.data.seq_len, start.spec.max_seq_len)}",
    ]
    own.append(
        f"placement.experts_per_peer={min(rules.placement.experts_per_peer, start.spec.num_experts)}"
    )
    if rules.train.lr == TrainSpec().lr:  # nobody chose another
        # as it was trained before; of a model from elsewhere, one that tunes it
        own.append(f"train.lr={start.manifest.train.lr}")
    return own
