"""The image, the compose file and the systemd units use real commands and files."""

import configparser
import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from decentra.config import Manifest, PeerConfig, load_toml
from decentra.errors import ExitCode, NotEnoughMemory
from decentra.runtime import interrupts
from tests.support.cli_lines import commands_in_comments, find_problem, root_command

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
COMPOSE: dict[str, Any] = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
SERVICES: dict[str, dict[str, Any]] = COMPOSE["services"]


def instructions() -> list[tuple[str, str]]:
    """Returns each instruction of the Dockerfile with its arguments."""
    text = (DEPLOY / "Dockerfile").read_text()
    without_comments = re.sub(r"(?m)^\s*#.*\n", "", text)
    pairs = []
    for line in without_comments.replace("\\\n", " ").splitlines():
        if line.strip():
            instruction, arguments = line.split(maxsplit=1)
            pairs.append((instruction, arguments))
    return pairs


def arguments_of(name: str) -> list[str]:
    return [rest for instruction, rest in instructions() if instruction == name]


# ---------------------------------------------------------------- compose


@pytest.mark.parametrize("name", SERVICES)
def test_a_service_starts_a_command_that_exists(name: str) -> None:
    words = SERVICES[name]["command"]
    assert all(isinstance(w, str) for w in words)
    assert find_problem(shlex.join(["decentra", *words])) is None
    required = sum(
        p.required and p.param_type_name == "argument"
        for p in root_command().commands[words[0]].params
    )
    assert sum(not w.startswith("-") for w in words[1:]) >= required


@pytest.mark.parametrize("name", SERVICES)
def test_mounted_configurations_exist_and_load(name: str) -> None:
    words = SERVICES[name]["command"]
    for option, cls in (("--config", PeerConfig), ("--from", Manifest)):
        if option in words:
            # /peers is mounted from peers/
            load_toml(cls, ROOT / words[words.index(option) + 1].lstrip("/"))


def test_no_shipped_file_sets_a_name_that_a_named_invite_would_contradict() -> None:
    for path in DEPLOY.iterdir():
        assert not path.is_file() or "--name" not in path.read_text(), path
    for path in (ROOT / "peers").glob("*.toml"):
        if "--config" in path.read_text().partition("\n")[0]:
            assert load_toml(PeerConfig, path).name is None, path


def test_the_gpu_trainer_has_a_gpu_and_its_own_image() -> None:
    service = SERVICES["trainer-gpu"]
    (device,) = service["deploy"]["resources"]["reservations"]["devices"]
    assert device["capabilities"] == ["gpu"]
    assert service["image"] != SERVICES["trainer"]["image"]
    assert set(service["build"]["args"]) == {each.partition("=")[0] for each in arguments_of("ARG")}


# ---------------------------------------------------------------- systemd


def service_of(name: str) -> configparser.SectionProxy:
    unit = configparser.ConfigParser(interpolation=None, strict=False)
    unit.read(DEPLOY / f"decentra-{name}.service")
    return unit["Service"]


@pytest.mark.parametrize("name", ["bootstrap", "host@", "peer@"])
def test_a_unit_runs_a_command_that_writes_to_its_state_directory(name: str) -> None:
    service = service_of(name)
    _, *words = shlex.split(service["ExecStart"].replace("\\\n", " ").removesuffix("$OPTIONS"))

    assert find_problem(shlex.join(["decentra", *words])) is None
    folder = words[1] if name == "host@" else words[words.index("--dir") + 1]
    assert Path(folder).is_relative_to(f"/var/lib/{service['StateDirectory']}")


@pytest.mark.parametrize("name", ["host@", "peer@"])
def test_a_unit_restarts_neither_after_its_end_nor_after_a_final_error(name: str) -> None:
    service = service_of(name)
    final = {ExitCode.USAGE, ExitCode.REFUSED, ExitCode.INTEGRITY, ExitCode.VERSION}

    assert service["Restart"] == "on-failure"
    assert set(map(int, service["RestartPreventExitStatus"].split())) == final
    assert NotEnoughMemory.exit_code not in final
    stopped = {interrupts.EXIT_CODE} | ({ExitCode.PREEMPTED} if name == "peer@" else set())
    assert set(map(int, service["SuccessExitStatus"].split())) == stopped


def test_the_unit_of_a_peer_has_no_setting_that_hides_gpus_or_blocks_their_compilers() -> None:
    harmful = ("PrivateDevices", "DevicePolicy", "DeviceAllow", "ProtectClock", "ProcSubset")
    assert not any(key in service_of("peer@") for key in (*harmful, "MemoryDenyWriteExecute"))


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
@pytest.mark.parametrize("name", ["bootstrap", "host@", "peer@"])
def test_systemd_accepts_a_unit(name: str, tmp_path: Path) -> None:
    text = (DEPLOY / f"decentra-{name}.service").read_text()
    unit = tmp_path / f"decentra-{name.replace('@', '@my-run')}.service"
    unit.write_text(text.replace("=/opt/decentra/bin/decentra", "=/bin/true"))

    result = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)

    assert result.returncode == 0, result.stderr
    assert unit.name not in result.stderr  # an unknown setting is only a warning


# ---------------------------------------------------------------- Dockerfile


def test_image_starts_decentra() -> None:
    entry = json.loads(arguments_of("ENTRYPOINT")[0])
    command = json.loads(arguments_of("CMD")[0])
    assert find_problem(shlex.join([*entry, *command])) is None


def test_commands_in_comments_exist() -> None:
    for path in (DEPLOY / "compose.yaml", DEPLOY / "Dockerfile", *DEPLOY.glob("*.service")):
        for line in commands_in_comments(path.read_text()):
            assert find_problem(line) is None, path
