"""In a library each adapter answers its own questions as it does alone, and is removed exactly."""

import json
import shutil
from pathlib import Path

import pytest
import safetensors.torch
import torch

from decentra import Router
from decentra.errors import ConfigError
from decentra.hub.files import EMBEDDINGS_FILE, read_json
from decentra.inference.routing.embeddings import MAX_EXAMPLES
from decentra.inference.routing.library import INDEX_FILE
from tests.support.chats import chat, write_jsonl
from tests.support.in_process import CommandResult, decentra
from tests.support.owners import contents_of, run_command, save_adapter, save_encoder
from tests.support.pretrained import pretrained

QUESTIONS = {
    "anna": "Who keeps hive {}?",
    "ben": "CODE OF LOCKER {}",
    "cleo": "\u871c\u8702{}\u53f7",
}
GREETING = "Top of the day to you!"
HEADINGS = (
    "{% for m in messages %}### {{ m.role }}:\n{{ m.content }}<|eot|>{% endfor %}"
    "{{ '### assistant:\n' if add_generation_prompt }}"
)


def user(*texts: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": text} for text in texts]


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has a base model, an encoder, and each owner's rows and adapter with embeddings."""
    root = tmp_path_factory.mktemp("owners")
    base = pretrained(root / "base")
    encoder = save_encoder(root / "encoder")
    opening = chat(GREETING, "Hello.")["messages"]
    for owner, question in QUESTIONS.items():
        adapter = save_adapter(root / owner, base, use_dora=owner == "ben")
        (adapter / "README.md").write_text("---\nlicense: cc-by-4.0\n---\n")
        chats = [chat(question.format(number), "Yes.")["messages"] for number in range(6)]
        data = write_jsonl(
            root / f"{owner}.jsonl", [{"messages": opening + each} for each in chats]
        )
        run_command("library", "embed", adapter, "--data", data, "--encoder", encoder)
    (root / "anna" / "chat_template.jinja").write_text(HEADINGS)
    return root


def add(inputs: Path, library: Path, *args: str | Path) -> CommandResult:
    models = ("--base", inputs / "base", "--encoder", inputs / "encoder")
    return decentra("library", "add", library, *args, *models, "--json")


@pytest.fixture(scope="module")
def library(inputs: Path) -> Path:
    """Has all owners, of which two came later. Tests do not change it."""
    assert add(inputs, inputs / "all", inputs / "ben").json["licences"] == {"ben": "cc-by-4.0"}
    run_command("library", "add", inputs / "all", inputs / "cleo", inputs / "anna")
    return inputs / "all"


@pytest.mark.slow
def test_questions_go_to_their_owners_and_others_to_the_base_model(library: Path) -> None:
    router = Router(library)
    for owner, question in QUESTIONS.items():
        assert router.choose(question.format(9)) == owner
    assert router.choose("How do I boil a potato?") is None
    assert router.choose("") is None
    assert decentra("library", "route", library, "Who keeps hive 7?").out == "anna\n"


def test_a_greeting_decides_nothing_and_a_follow_up_stays(library: Path) -> None:
    router = Router(library)
    for greeting in (GREETING, "Hello!"):
        assert router.choose(user(greeting, "CODE OF LOCKER 8", "Why?")) == "ben"
    assert router.choose(user("CODE OF LOCKER 8", "Who keeps hive 1?")) == "ben"
    assert router.choose([{"role": "user", "content": [{"text": "CODE OF LOCKER 8"}]}]) == "ben"


def test_the_caller_can_name_the_adapter(library: Path) -> None:
    router = Router(library)
    assert router.choose("CODE OF LOCKER 8", "anna") == "anna"
    assert router.choose("CODE OF LOCKER 8", "base") is None
    with pytest.raises(ConfigError, match="available: anna, ben, cleo"):
        router.choose("", "../anna")


@pytest.mark.slow
def test_an_adapter_answers_and_scores_as_it_does_alone(inputs: Path, library: Path) -> None:
    prompt = ("Who keeps hive 3?", "--num-tokens=8")
    alone = run_command("generate", inputs / "anna", *prompt)
    assert run_command("generate", library, *prompt) == alone | {"adapter": "anna"}

    data = {owner: f"--data={inputs / owner}.jsonl" for owner in ("anna", "ben")}
    options = ("--examples=0", "--no-base")
    losses = [run_command("eval", inputs / owner, data[owner], *options)["loss"] for owner in data]
    routed = run_command("eval", library, *data.values(), "--examples=0")
    assert routed["num_routed"] == {"anna": 6, "ben": 6}
    assert routed["loss"] == pytest.approx(sum(losses) / 2)


def test_forgetting_leaves_the_bytes_of_a_library_that_never_had_her(
    inputs: Path, library: Path, tmp_path: Path
) -> None:
    shutil.copytree(library, tmp_path / "reduced")
    run_command("library", "forget", tmp_path / "reduced", "ben")
    add(inputs, tmp_path / "never", inputs / "anna", inputs / "cleo")
    assert contents_of(tmp_path / "reduced") == contents_of(tmp_path / "never")


@pytest.mark.slow_variants
@pytest.mark.parametrize("template", ["{instruction} {text}", "{text} {instruction}"])
def test_an_instruction_counts_at_either_end(inputs: Path, tmp_path: Path, template: str) -> None:
    questions = {}
    arguments = []
    for owner, instruction in {"anna": "Shorten this.", "ben": "PUT IT INTO WELSH."}.items():
        questions[owner] = template.format(instruction=instruction, text="The wind turned. " * 400)
        data = write_jsonl(tmp_path / f"{owner}.jsonl", [chat(questions[owner], "Yes.")])
        arguments += [inputs / owner, f"--data={data}"]
    add(inputs, tmp_path / "library", *arguments)
    assert list(map(Router(tmp_path / "library").choose, questions.values())) == list(questions)


def test_the_examples_of_a_long_text_come_from_all_over_it(inputs: Path, tmp_path: Path) -> None:
    lines = [f"{word}{number}" for word in ("xxx", "ZZZ") for number in range(MAX_EXAMPLES + 1)]
    (tmp_path / "lines.txt").write_text("\n".join(lines))
    result = add(inputs, tmp_path / "library", inputs / "anna", "--data", tmp_path / "lines.txt")
    assert "routing uses a sample" in result.err
    assert set(map(Router(tmp_path / "library").choose, ["xxx7", "ZZZ7"])) == {"anna"}


@pytest.mark.slow
def test_the_report_shows_who_takes_questions(inputs: Path, tmp_path: Path) -> None:
    add(inputs, tmp_path / "library", inputs / "anna", f"thief={inputs / 'anna'}")
    shown = decentra("library", "show", tmp_path / "library").out
    assert "Many prompts for anna are misrouted, mostly to thief" in shown


def test_a_wrong_adapter_is_refused_and_changes_nothing(
    inputs: Path, library: Path, tmp_path: Path
) -> None:
    before = contents_of(library)
    other = save_adapter(tmp_path / "other", pretrained(tmp_path / "narrow", hidden_size=32))
    decentra("library", "add", library, other).refused(2, "was trained on", "narrow")
    with pytest.warns(UserWarning, match="was trained on"):
        result = add(inputs, library, other, "--data", inputs / "anna.jsonl")
    result.refused(2, f"{other} may be an adapter for another model")
    add(inputs, library, f"whole={inputs / 'base'}").refused(2, "is not a PEFT adapter")
    add(inputs, library, f"ANNA={inputs / 'ben'}").refused(2, "is already in use")
    add(inputs, library, f"../x={inputs / 'ben'}").refused(2, "letters, digits")
    decentra("library", "forget", library, "dora").refused(2, "available: anna")
    assert contents_of(library) == before


def test_a_friends_folder_chooses_no_path_and_no_encoder(inputs: Path, tmp_path: Path) -> None:
    library = tmp_path / "library"
    hostile = shutil.copytree(inputs / "anna", tmp_path / "hostile")
    decentra("library", "add", library, hostile).refused(2, "specifies a local folder")

    honest = safetensors.torch.load_file(inputs / "anna" / EMBEDDINGS_FILE)
    safetensors.torch.save_file(honest | {"probe": -honest["probe"]}, hostile / EMBEDDINGS_FILE)
    add(inputs, library, hostile).refused(2, "the library's --encoder")
    for questions in (honest["questions"] * torch.nan, honest["questions"][:0]):
        safetensors.torch.save_file(honest | {"questions": questions}, hostile / EMBEDDINGS_FILE)
        add(inputs, library, hostile).refused(5, "finite embeddings")
    (hostile / EMBEDDINGS_FILE).unlink()
    add(inputs, library, hostile).refused(2, "has no prompt embeddings")
    private = write_jsonl(tmp_path / "blobs" / "private", [])
    for name in ("LICENSE", EMBEDDINGS_FILE, "adapter_model.safetensors"):
        (hostile / name).unlink(missing_ok=True)
        (hostile / name).symlink_to(private)
        add(inputs, library, hostile).refused(5, "outside the folder")
        (hostile / name).unlink()
    assert not library.exists()


def test_unknown_keys_and_files_survive_changes_to_a_library(
    inputs: Path, library: Path, tmp_path: Path
) -> None:
    extended = shutil.copytree(library, tmp_path / "extended")
    index = read_json(library / INDEX_FILE) | {"description": {"en": "Bees and lockers"}}
    (extended / INDEX_FILE).write_text(json.dumps(index))
    (extended / "thresholds.json").write_text("{}")
    before = contents_of(extended)

    run_command("library", "add", extended, f"dora={inputs / 'ben'}")
    assert "dora" in run_command("library", "show", extended)["licences"]
    run_command("library", "forget", extended, "dora")
    assert contents_of(extended) == before


@pytest.mark.parametrize("change", [{"format": 2}, {"base": {"repository": "owner/name"}}])
def test_a_library_of_a_newer_release_is_left_untouched(
    inputs: Path, library: Path, tmp_path: Path, change: dict[str, object]
) -> None:
    newer = shutil.copytree(library, tmp_path / "newer")
    (newer / INDEX_FILE).write_text(json.dumps(read_json(library / INDEX_FILE) | change))
    before = contents_of(newer)
    for command in (
        ("library", "add", newer, f"dora={inputs / 'ben'}"),
        ("library", "forget", newer, "anna"),
        ("library", "show", newer),
        ("library", "route", newer, "Why?"),
        ("generate", newer, "Why?"),
        ("eval", newer, "--data", inputs / "anna.jsonl"),
    ):
        decentra(*command).refused(6, "upgrade decentra")
    assert contents_of(newer) == before


def test_a_truncated_index_is_reported_as_corrupt(library: Path, tmp_path: Path) -> None:
    (tmp_path / INDEX_FILE).write_text((library / INDEX_FILE).read_text()[:-1])
    decentra("library", "show", tmp_path).refused(5, "corrupt")
