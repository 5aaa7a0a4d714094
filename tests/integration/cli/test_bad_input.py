"""Bad input at the command line: one clear line that says what was expected, what came and what to
do, and the documented exit code.

2 the user's own input, 3 nobody answers, 4 the other side refuses, 5 damaged bytes, 6 another
version or another run's contract.
"""

from __future__ import annotations

import shutil
import signal
import socket
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import cli_world
import psutil
import pytest
from cli_world import Said
from interrupted import interrupted
from processes import Command, Lab, lab

from decentra.auth.invite import Invite, parse_invite
from decentra.auth.keys import Keypair, save_key
from decentra.runs.run_dir import RunDir

pytestmark = pytest.mark.timeout(180)


@dataclass(frozen=True)
class Hosted:
    """A run whose host is up, as a real process."""

    world: Lab
    run: RunDir
    host: Command
    invite: str


@pytest.fixture(scope="module")
def hosted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosted]:
    with lab(tmp_path_factory.mktemp("hosted")) as world:
        run = world.init()
        host = world.host(run)
        yield Hosted(world, run, host, world.invite_of(host.start()))


@pytest.fixture(scope="module")
def offline(tmp_path_factory: pytest.TempPathFactory) -> RunDir:
    """A run that nobody hosts."""
    world = Lab(tmp_path_factory.mktemp("offline"))
    run = world.init()
    bootstrap = "/ip4/127.0.0.1/tcp/7410/p2p/" + Keypair.generate().peer_id
    run.host.mkdir()
    (run.host / "invite").write_text(
        run.make_invite(
            9, 1.0, bootstrap=(bootstrap,), services=(f"127.0.0.1:{free_port()}",)
        ).encode()
    )
    return run


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def invite_from(run: RunDir, *args: str) -> str:
    said = decentra("invite", str(run.root), "--json", *args)
    assert said.code == 0, said.err
    return str(said.json["invite"])


def decentra(*args: str) -> Said:
    """In this process, except ``join``, which forks."""
    if args[0] != "join":
        return cli_world.decentra(*args)
    with tempfile.TemporaryDirectory() as folder:
        command = Command("join", args, Path(folder)).start()
        return Said(command.exit_code(90), command.out, command.err)


def join(invite: str, state: Path, *args: str) -> Said:
    """It leaves after 60 steps at the latest, so that what should have been refused does not train
    for ever.
    """
    steps = () if "--max-steps" in args else ("--max-steps", "60")
    return decentra(
        "join",
        invite,
        "--dir",
        str(state),
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        "--json",
        "--log-json",
        *steps,
        *args,
    )


# ---------------------------------------------------------------- the invite line


def good_line() -> str:
    return Invite(
        "ab" * 32,
        bytes(32),
        ("/ip4/127.0.0.1/tcp/1/p2p/" + Keypair.from_seed(bytes(32)).peer_id,),
        ("127.0.0.1:1",),
        b"t" * 20,
    ).encode()


BAD_INVITES = {
    "no invite at all": ("hello", "starts with 'decentra2_'"),
    "empty": ("", "starts with 'decentra2_'"),
    "truncated": (good_line()[:-9], "truncated or mistyped"),
    "mistyped": (
        good_line()[:40] + ("A" if good_line()[40] != "A" else "B") + good_line()[41:],
        "truncated or mistyped",
    ),
    "newer format": ("decentra7_" + good_line()[10:], "update decentra"),
    "foreign character": (good_line()[:30] + "!" + good_line()[31:], "copy the whole line"),
    "a file that is not there": ("no/such/invite.txt", "no such file"),
    "half an invite": (good_line()[60:], "a text of "),
    "far too long": ("decentra2_" + "A" * 5000, "at most 4096 characters"),
}


@pytest.mark.parametrize("name", BAD_INVITES)
@pytest.mark.parametrize("verb", ["join", "status", "show", "store"])
def test_a_bad_invite_line_is_a_usage_error(name: str, verb: str, tmp_path: Path) -> None:
    text, words = BAD_INVITES[name]
    said = decentra(verb, text, "--json")
    line = said.refused(2, words)
    assert said.json == {
        "ok": False,
        "error": line.removeprefix("decentra: "),
        "kind": "InviteError",
        "exit_code": 2,
    }


def test_an_invite_may_be_a_file_a_wrapped_line_and_a_runs_folder(
    offline: RunDir, tmp_path: Path
) -> None:
    line = invite_from(offline)
    (tmp_path / "invite.txt").write_text(line[:50] + "\n  " + line[50:] + "\n")
    for given in (str(tmp_path / "invite.txt"), f" {line}\n", str(offline.root)):
        decentra("status", given).refused(3, "no averaging service answers")


def test_the_folder_of_a_hosted_run_is_its_invite(hosted: Hosted) -> None:
    assert (
        decentra("status", str(hosted.run.root), "--json").json["run"]
        == hosted.run.manifest().run_id()
    )
    assert (
        f"decentra join {hosted.invite}" in decentra("show", str(hosted.run.root)).out.splitlines()
    )
    assert (hosted.run.host / "invite").stat().st_mode & 0o777 == 0o600


def test_a_folder_without_an_invite_says_what_to_do(tmp_path: Path) -> None:
    decentra("status", str(tmp_path)).refused(2, f"{tmp_path} is no run directory", "decentra init")
    run = Lab(tmp_path).init()
    decentra("status", str(run.root)).refused(2, "no host has run", f"decentra host {run.root}")


def test_an_expired_invite_is_refused(hosted: Hosted, tmp_path: Path) -> None:
    said = join(invite_from(hosted.run, "--days", "0"), tmp_path / "peer")
    said.refused(4, "has expired", "ask the organiser")
    assert said.json["ok"] is False


def test_an_invite_is_taken_back_by_its_line_or_a_file_with_it(
    hosted: Hosted, tmp_path: Path
) -> None:
    for name in ("line", "file"):
        line, file = invite_from(hosted.run), tmp_path / "INVITE"
        file.write_text(line)
        said = decentra("revoke", str(hosted.run.root), line if name == "line" else str(file))
        assert said.code == 0, said.err
        join(line, tmp_path / name).refused(4, "revoked this invite")


def test_a_used_up_invite_is_refused_and_its_user_stays(hosted: Hosted, tmp_path: Path) -> None:
    line = invite_from(hosted.run, "--uses", "1")
    first = join(line, tmp_path / "first", "--max-steps", "1")
    assert first.code == 0, first.err
    join(line, tmp_path / "second").refused(4, "used up", "ask for a new one")
    again = join(line, tmp_path / "first", "--max-steps", "2")
    assert again.code == 0, again.err


def test_an_invite_of_another_run_says_so(hosted: Hosted, offline: RunDir, tmp_path: Path) -> None:
    """Exit code 6: the address answers, but with another contract."""
    other = invite_from(offline, "--service", parse_invite(hosted.invite).services[0])
    line = join(other, tmp_path / "peer").refused(6, "the run served at")
    assert offline.manifest().run_id()[:12] in line
    assert hosted.run.manifest().run_id()[:12] in line


def test_a_token_of_another_run_is_refused(hosted: Hosted, offline: RunDir, tmp_path: Path) -> None:
    mine, theirs = parse_invite(hosted.invite), parse_invite(invite_from(offline))
    mixed = Invite(mine.run_id, mine.run_public, mine.bootstrap, mine.services, theirs.token)
    join(mixed.encode(), tmp_path / "peer").refused(4, "belongs to another run")


def test_a_run_key_that_is_not_the_runs_is_an_integrity_error(
    hosted: Hosted, tmp_path: Path
) -> None:
    mine = parse_invite(hosted.invite)
    forged = Invite(
        mine.run_id, Keypair.generate().public, mine.bootstrap, mine.services, mine.token
    )
    join(forged.encode(), tmp_path / "peer").refused(5, "no valid certificate")


def test_a_storage_peer_invite_does_not_let_a_trainer_in(hosted: Hosted, tmp_path: Path) -> None:
    join(invite_from(hosted.run, "--role", "storage"), tmp_path / "peer").refused(
        4, "for a storage peer"
    )
    decentra("invite", str(hosted.run.root), "--role", "boss").refused(
        2, "trainer, storage peer or observer", "boss"
    )


# ---------------------------------------------------------------- nobody there


@pytest.mark.parametrize(
    "command",
    [("join", "--wait", "1"), ("store", "--wait", "1"), ("status",), ("show",)],
    ids=lambda c: c[0],
)
def test_a_service_that_is_away_is_unreachable(
    offline: RunDir, tmp_path: Path, command: tuple[str, ...]
) -> None:
    verb, *rest = command
    more = ("--dir", str(tmp_path / "peer")) if verb in ("join", "store") else ()
    said = decentra(verb, invite_from(offline), *more, *rest, "--json")
    said.refused(3, "no averaging service answers at 127.0.0.1:", "is it running")
    assert said.json["exit_code"] == 3


def test_pull_stop_and_revoke_without_a_service(offline: RunDir, tmp_path: Path) -> None:
    decentra("pull", invite_from(offline), str(tmp_path / "model"), "--json").refused(
        3, "is it running"
    )
    assert not (tmp_path / "model").exists()
    decentra("stop", str(offline.root)).refused(3, "is it running")
    decentra("revoke", str(offline.root), "0011223344556677").refused(3, "is it running")


def test_an_invite_without_a_service_address_says_what_is_missing(
    offline: RunDir, tmp_path: Path
) -> None:
    line = parse_invite(invite_from(offline))
    join(
        Invite(line.run_id, line.run_public, line.bootstrap, (), line.token).encode(),
        tmp_path / "peer",
    ).refused(2, "no address of an averaging")


def test_ctrl_c_in_pull_leaves_no_process_and_no_half_folder(
    hosted: Hosted, tmp_path: Path
) -> None:
    """It comes while the weights are written; a p2p daemon runs then."""
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    done = interrupted(
        "open",
        "model.safetensors",
        signal.SIGINT,
        "pull",
        hosted.invite,
        str(tmp_path / "model"),
        TMPDIR=str(scratch),
    )
    assert (done.returncode, done.stdout, done.stderr.splitlines()[-1]) == (
        130,
        "",
        "decentra: interrupted",
    ), done.stderr
    assert "Traceback" not in done.stderr
    assert [p.name for p in tmp_path.iterdir()] == ["scratch"]
    assert not list(scratch.iterdir())
    assert not [
        p
        for p in psutil.process_iter(["cmdline"])
        if str(tmp_path) in " ".join(p.info["cmdline"] or ())
    ]


# ---------------------------------------------------------------- ports, directories, keys


def test_a_taken_service_port_is_named(hosted: Hosted, tmp_path: Path) -> None:
    port = parse_invite(hosted.invite).services[0].split(":")[1]
    run = Lab(tmp_path).init()
    args = (
        "--address",
        "127.0.0.1",
        "--listen",
        "127.0.0.1",
        "--bootstrap-port",
        "0",
        "--service-port",
        port,
    )
    decentra("host", str(run.root), *args).refused(2, port, "in use", "--service-port")


def test_a_taken_bootstrap_port_is_named(hosted: Hosted, tmp_path: Path) -> None:
    port = parse_invite(hosted.invite).bootstrap[0].split("/")[4]
    run = Lab(tmp_path).init()
    args = (
        "--address",
        "127.0.0.1",
        "--listen",
        "127.0.0.1",
        "--bootstrap-port",
        port,
        "--service-port",
        "0",
    )
    decentra("host", str(run.root), *args).refused(2, port, "in use")
    decentra(
        "bootstrap", "--dir", str(tmp_path / "b"), "--listen", f"/ip4/127.0.0.1/tcp/{port}"
    ).refused(2, port, "in use")


def test_the_same_run_is_hosted_once(hosted: Hosted) -> None:
    decentra("host", str(hosted.run.root), *HOST_ARGS).refused(2, "in use by another process")


def test_a_state_directory_belongs_to_one_process(hosted: Hosted, tmp_path: Path) -> None:
    from decentra.runtime.event_loop import locked_dir

    with locked_dir(tmp_path / "peer"):
        join(hosted.invite, tmp_path / "peer").refused(2, "in use by another process", "--dir")


@pytest.mark.parametrize("verb", ["host", "invite", "stop", "revoke"])
def test_a_directory_that_is_no_run(verb: str, tmp_path: Path) -> None:
    more = ("token",) if verb == "revoke" else ()
    decentra(verb, str(tmp_path / "nothing"), *more).refused(2, "no run directory", "decentra init")


def test_init_never_overwrites_a_run(offline: RunDir) -> None:
    before = (offline.root / "manifest.json").read_bytes(), offline.run_key_file.read_bytes()
    said = decentra("init", str(offline.root), "--json")
    said.refused(2, "holds a run already")
    assert said.json["ok"] is False
    assert (
        (offline.root / "manifest.json").read_bytes(),
        offline.run_key_file.read_bytes(),
    ) == before


def test_a_run_key_that_is_missing_or_damaged(offline: RunDir, tmp_path: Path) -> None:
    run = RunDir(Path(shutil.copytree(offline.root, tmp_path / "run")))
    key = run.run_key_file.read_bytes()
    run.run_key_file.write_bytes(key[:40])
    decentra("invite", str(run.root)).refused(2, "run.key", "68-byte", "restore it")
    run.run_key_file.write_bytes(key[:10] + bytes([key[10] ^ 1]) + key[11:])
    decentra("invite", str(run.root)).refused(2, "run.key", "restore it")
    run.run_key_file.unlink()
    decentra("invite", str(run.root)).refused(2, "run.key", "No such file")
    decentra("host", str(run.root), "--service-port", "0", "--bootstrap-port", "0").refused(
        2, "neither run.key nor credentials"
    )


def test_a_damaged_genesis_anchor_stops_the_host(offline: RunDir, tmp_path: Path) -> None:
    run = RunDir(Path(shutil.copytree(offline.root, tmp_path / "run")))
    path = next(run.genesis.iterdir())
    path.write_bytes(path.read_bytes()[:-1])
    decentra("host", str(run.root), *HOST_ARGS).refused(5, path.name, "missing or damaged")


def test_a_damaged_or_edited_manifest(offline: RunDir, tmp_path: Path) -> None:
    run = RunDir(Path(shutil.copytree(offline.root, tmp_path / "run")))
    path = run.root / "manifest.json"
    whole = path.read_bytes()
    path.write_bytes(whole[: len(whole) // 2])
    decentra("host", str(run.root)).refused(2, "manifest.json", "not JSON")
    path.write_bytes(b"[1, 2]")
    decentra("host", str(run.root)).refused(2, "expected a JSON object, got list")


def test_a_state_directory_that_cannot_be_written(hosted: Hosted) -> None:
    join(hosted.invite, Path("/proc/decentra-test/peer")).refused(
        2, "/proc/decentra-test/peer", "choose another with --dir"
    )


def test_a_state_directory_that_is_a_file(hosted: Hosted, tmp_path: Path) -> None:
    (tmp_path / "peer").write_text("in the way")
    join(hosted.invite, tmp_path / "peer").refused(2, str(tmp_path / "peer"), "--dir")


HOST_ARGS = (
    "--address",
    "127.0.0.1",
    "--listen",
    "127.0.0.1",
    "--bootstrap-port",
    "0",
    "--service-port",
    "0",
)


def copy_of(run: RunDir, target: Path) -> RunDir:
    """The folder of a run that goes on, less what comes and goes while it does."""
    return RunDir(
        Path(
            shutil.copytree(
                run.root, target, ignore=shutil.ignore_patterns("lock", "blobs", "*.tmp")
            )
        )
    )


def test_a_manifest_edited_after_the_run_began_names_the_keys(
    hosted: Hosted, tmp_path: Path
) -> None:
    run = copy_of(hosted.run, tmp_path / "run")
    manifest = run.root / "manifest.json"
    text = manifest.read_text()
    manifest.write_text(
        text.replace('"lr":0.005', '"lr":0.5').replace('"inner_steps":5', '"inner_steps":50')
    )
    decentra("host", str(run.root), *HOST_ARGS).refused(
        6, "manifest.json was changed", "put it back"
    )


def test_another_run_key_is_noticed(hosted: Hosted, tmp_path: Path) -> None:
    run = copy_of(hosted.run, tmp_path / "run")
    run.run_key_file.unlink()
    save_key(run.run_key_file, Keypair.generate())
    decentra("host", str(run.root), *HOST_ARGS).refused(
        2, "run.key is not the key this run began with", "Restore it"
    )


def test_damaged_files_of_the_host(hosted: Hosted, tmp_path: Path) -> None:
    run = copy_of(hosted.run, tmp_path / "run")
    (run.host / "invite").write_text("{")
    decentra("invite", str(run.root)).refused(2, "no host has run", "decentra host")
    decentra("stop", str(run.root)).refused(2, "no host has run")
    journal = run.host / "log.db"
    for path in run.host.glob("log.db-*"):
        path.unlink()
    journal.write_bytes(b"no database at all, for long enough to be noticed" * 100)
    decentra("host", str(run.root), *HOST_ARGS).refused(5, "log.db is damaged", "restore")
    journal.unlink()
    (run.host / "service.key").write_bytes(b"short")
    decentra("host", str(run.root), *HOST_ARGS).refused(2, "service.key", "68-byte")


# ---------------------------------------------------------------- configuration


def test_unknown_keys_have_a_suggestion(tmp_path: Path, offline: RunDir) -> None:
    decentra("init", str(tmp_path / "run"), "--set", "rounds.inner_step=3").refused(
        2, "unknown key 'rounds.inner_step'", "did you mean 'inner_steps'"
    )
    (tmp_path / "run.toml").write_text('name = "x"\n[modle]\nhidden_size = 8\n')
    decentra("init", str(tmp_path / "run"), "--from", str(tmp_path / "run.toml")).refused(
        2, "unknown key 'modle'", "did you mean 'model'"
    )
    (tmp_path / "peer.toml").write_text('nmae = "x"\n')
    decentra("join", invite_from(offline), "--config", str(tmp_path / "peer.toml")).refused(
        2, "peer.toml", "did you mean 'name'"
    )
    assert not (tmp_path / "run").exists()


def test_toml_that_cannot_be_read(tmp_path: Path) -> None:
    decentra("init", str(tmp_path / "run"), "--from", str(tmp_path / "no.toml")).refused(
        2, "no.toml", "No such file"
    )
    (tmp_path / "bad.toml").write_text("name = \n")
    decentra("init", str(tmp_path / "run"), "--from", str(tmp_path / "bad.toml")).refused(
        2, "bad.toml", "not TOML"
    )
    (tmp_path / "binary.toml").write_bytes(b"\xff\xfe\x00")
    decentra("init", str(tmp_path / "run"), "--from", str(tmp_path / "binary.toml")).refused(
        2, "binary.toml", "not TOML"
    )


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("train.lr=-1", ("train.lr", "greater than 0", "-1")),
        ("model.num_experts=4", ("model.num_experts", "model.config.KEY=VALUE")),
        ("model.config.num_expert=4", ("model.config.num_expert'", "did you mean")),
        ("model.config.num_experts=0", ("num_experts 0",)),
        ("model.config.num_experts_per_tok=99", ("num_experts_per_tok 99",)),
        ("model.config.num_experts_per_tok=1", ("norm_topk_prob = false",)),
        ("model.config.num_key_value_heads=3", ("no multiple of num_key_value_heads 3",)),
        ("codec.name=gzip", ("codec.name", "gzip")),
        ("rounds.inner_steps", ("section.key=value",)),
        ("name.x=1", ("no section",)),
    ],
)
def test_a_value_out_of_range_is_named(
    tmp_path: Path, setting: str, words: tuple[str, ...]
) -> None:
    decentra("init", str(tmp_path / "run"), "--set", setting).refused(2, *words)
    assert not (tmp_path / "run" / "manifest.json").exists()


@pytest.mark.parametrize(
    "args",
    [
        ("join",),
        ("join", "x", "--nonsense"),
        ("nonsense",),
        ("join", "x", "--num-experts", "many"),
        ("join", "x", "--max-steps", "0"),
        ("host", "x", "--service-port", "99999"),
    ],
    ids=" ".join,
)
def test_options_that_do_not_exist_or_do_not_fit(args: tuple[str, ...]) -> None:
    decentra(*args).refused(2, "see 'decentra --help'")


def test_usage_errors_are_json_too() -> None:
    said = decentra("status", "--nonsense", "--json")
    said.refused(2)
    assert said.json["ok"] is False
    assert said.json["exit_code"] == 2


def test_what_is_wrong_here_costs_no_place_in_the_run(hosted: Hosted, tmp_path: Path) -> None:
    """The run is not even asked for what no run could use; and what this run cannot use does not
    make a peer.
    """

    def peers() -> set[str]:
        return {
            m["peer"]
            for m in decentra("status", hosted.invite, "--json").json["peers"]
            if m["role"] == "trainer"
        }  # the host may still start

    before = peers()
    join(hosted.invite, tmp_path / "gone", "--data", str(tmp_path / "missing")).refused(
        2, "no such file"
    )
    assert not (tmp_path / "gone").exists()
    join(hosted.invite, tmp_path / "odd", "--name", "odd", "--domain", "poetry").refused(
        2, "poetry"
    )
    assert peers() == before


def test_limits_that_are_none(offline: RunDir) -> None:
    line = invite_from(offline)
    decentra("join", line, "--up", "fast").refused(2, "up: expected 8kbit or more", "5mbit")


def test_experts(offline: RunDir, hosted: Hosted, tmp_path: Path) -> None:
    decentra("join", invite_from(offline), "--experts", "0,x").refused(
        2, "--experts expects numbers", "0,x"
    )
    join(hosted.invite, tmp_path / "peer", "--experts", "0,99").refused(2, "99", "experts 0 to 3")
    join(hosted.invite, tmp_path / "peer", "--num-experts", "99").refused(2, "99", "this run has 4")


def test_names_devices_and_domains(hosted: Hosted, tmp_path: Path) -> None:
    join(hosted.invite, tmp_path / "a", "--name", "no/slashes").refused(2, "'name'", "no/slashes")
    join(hosted.invite, tmp_path / "b", "--device", "gpu").refused(2, "'cuda:N'", "gpu")
    join(hosted.invite, tmp_path / "c", "--domain", "poetry").refused(
        2, "poetry", "code, prose, headers, math"
    )
    join(hosted.invite, tmp_path / "d", "--shared-fraction", "1.5").refused(
        2, "shared_fraction", "1.5"
    )
    join(hosted.invite, tmp_path / "e", "--listen", "127.0.0.1:7000").refused(
        2, "/ip4/", "127.0.0.1:7000"
    )
    join(hosted.invite, tmp_path / "f", "--announce", "nowhere").refused(2, "/ip4/", "nowhere")


# ---------------------------------------------------------------- data


def test_training_text_that_cannot_be_used(hosted: Hosted, tmp_path: Path) -> None:
    (tmp_path / "empty.txt").write_bytes(b"")
    (tmp_path / "binary.bin").write_bytes(bytes(range(256)) * 40)
    (tmp_path / "short.txt").write_text("too short")
    (tmp_path / "folder").mkdir()
    (tmp_path / "bad.jsonl").write_text('{"text": "fine"}\n{"txet": "typo"}\n')
    for number, (name, words) in enumerate(
        {
            "missing.txt": "no such file",
            "empty.txt": "empty.txt",
            "binary.bin": "binary",
            "short.txt": "one window",
            "folder": "folder",
            "bad.jsonl": "text",
        }.items()
    ):
        said = join(hosted.invite, tmp_path / f"peer{number}", "--data", str(tmp_path / name))
        said.refused(2, str(tmp_path / name), words)
        assert said.json["kind"] == "DataError"


def test_what_was_read_is_told_and_all_that_was_trained_counts(
    hosted: Hosted, tmp_path: Path
) -> None:
    """14 steps are no multiple of a round's 5."""
    notes = tmp_path / "notes"
    notes.mkdir()
    for name in ("a.txt", "b.md"):
        (notes / name).write_text(f"what is in {name}, " * 300)
    (notes / "c.png").write_bytes(b"\x89PNG\0\0")
    said = join(hosted.invite, tmp_path / "peer", "--data", str(notes), "--max-steps", "14")
    assert said.code == 0, said.err
    assert (
        f"{notes}: 10.5 kB in 2 files; skipped 1 that are empty, binary or unreadable, such as {notes / 'c.png'}"
        in said.err.splitlines()
    )
    assert said.json["num_steps"] == 14
    counted = decentra("history", hosted.invite, "--json").json["tokens_per_peer"]
    # the first step may begin before the counting
    assert counted[said.json["peer"]] >= said.json["num_tokens"] * 13 / 14
    peer = next(
        m
        for m in decentra("status", hosted.invite, "--json").json["peers"]
        if m["peer"] == said.json["peer"]
    )
    assert peer["num_steps"] == 14


# ---------------------------------------------------------------- models


def test_a_checkpoint_that_is_none_or_damaged(tmp_path: Path) -> None:
    from tests.unit.tiny import save_model, tiny_model

    decentra("generate", str(tmp_path / "nothing"), "--json").refused(
        2, "no such folder", "decentra pull"
    )
    decentra("model", "eval", str(tmp_path / "nothing"), "--json").refused(2, "no such folder")
    save_model(tmp_path / "model", tiny_model())
    assert decentra("generate", str(tmp_path / "model"), "--num-tokens", "4", "--json").json["ok"]
    decentra("generate", str(tmp_path / "model"), "").refused(2, "prompt is empty")
    weights = tmp_path / "model" / "model.safetensors"
    raw = weights.read_bytes()
    weights.write_bytes(raw[:-4] + bytes(4))
    decentra("model", "eval", str(tmp_path / "model")).refused(5, "damaged", "pull the model again")
    weights.write_bytes(raw)
    (tmp_path / "model" / "decentra.json").write_text("{")
    decentra("model", "eval", str(tmp_path / "model")).refused(5, "damaged", "pull the model again")


# ---------------------------------------------------------------- a peer's own files


def damage(path: Path, how: str) -> None:
    raw = path.read_bytes()
    path.write_bytes(
        {
            "truncated": raw[: len(raw) // 2],
            "flipped": raw[:-9] + bytes([raw[-9] ^ 1]) + raw[-8:],
            "empty": b"",
        }[how]
    )


@pytest.fixture(scope="module")
def used(hosted: Hosted, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The state directory of a peer that was here before."""
    state = tmp_path_factory.mktemp("used") / "peer"
    said = join(hosted.invite, state, "--max-steps", "40")
    assert said.code == 0, said.err
    return state


DAMAGES = [
    ("state", "truncated"),
    ("state", "empty"),
    ("log.db", "truncated"),
    ("blobs", "flipped"),
    ("known-peers.json", "truncated"),
    ("manifest.json", "truncated"),
    ("credentials", "flipped"),
]


@pytest.mark.parametrize(("name", "how"), DAMAGES, ids=lambda x: str(x))
def test_damaged_files_of_a_peer_cost_no_more_than_themselves(
    hosted: Hosted, used: Path, tmp_path: Path, name: str, how: str
) -> None:
    state = Path(shutil.copytree(used, tmp_path / "peer"))
    for path in (state / name).iterdir() if name == "blobs" else (state / name,):
        damage(path, how)
    said = join(hosted.invite, state, "--max-steps", "30")
    assert said.code == 0, said.err
    assert "Traceback" not in said.err
    assert said.json["num_steps"] >= 30
    assert all(said.json["weights"].values())


def test_a_damaged_identity_is_never_replaced(hosted: Hosted, used: Path, tmp_path: Path) -> None:
    state = Path(shutil.copytree(used, tmp_path / "peer"))
    damage(state / "identity.key", "truncated")
    raw = (state / "identity.key").read_bytes()
    join(hosted.invite, state).refused(2, "identity.key", "68-byte", "restore it")
    assert (state / "identity.key").read_bytes() == raw


def test_a_copied_identity_is_refused_while_its_owner_runs(
    hosted: Hosted, used: Path, tmp_path: Path
) -> None:
    state = Path(shutil.copytree(used, tmp_path / "owner"))
    owner = hosted.world.command(
        "owner",
        "join",
        hosted.invite,
        "--dir",
        str(state),
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        "--log-json",
    ).start()
    try:
        hosted.world.wait_for("the owner trains", lambda: owner.events("training"))
        copy = Path(shutil.copytree(used, tmp_path / "copy"))
        join(hosted.invite, copy, "--wait", "1").refused(
            4, "in use by a running process", "state directory of its own"
        )
    finally:
        owner.kill()
