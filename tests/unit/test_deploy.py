"""The image and the compose file use real commands and ports, and run without privileges."""

from __future__ import annotations

import configparser
import inspect
import json
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml

from decentra.cli.host import host as host_command
from decentra.config import Manifest, PeerConfig, load_toml
from decentra.monitoring import page
from tests.unit.cli_lines import commands_in_comments, find_problem, root_command

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
COMPOSE: dict[str, Any] = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
SERVICES: dict[str, dict[str, Any]] = COMPOSE["services"]
PEERS = ("storage", "trainer")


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


def default_of(function: Any, name: str) -> Any:
    return inspect.signature(function).parameters[name].default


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
def test_a_service_has_no_rights_to_lose(name: str) -> None:
    service = SERVICES[name]
    assert service["user"].split(":")[0] not in ("", "0", "root")
    assert service["read_only"] is True
    assert service["cap_drop"] == ["ALL"]
    assert "no-new-privileges:true" in service["security_opt"]
    assert "/tmp" in service["tmpfs"], "the p2p daemon's sockets lie there"
    assert not service.get("privileged")
    assert "docker.sock" not in json.dumps(service)


@pytest.mark.parametrize("name", SERVICES)
def test_state_lies_in_a_declared_volume(name: str) -> None:
    volumes = [v.split(":") for v in SERVICES[name]["volumes"]]
    named = [source for source, target, *_ in volumes if target == "/state"]
    assert len(named) == 1
    assert named[0] in COMPOSE["volumes"]
    for source, _, *mode in volumes:
        if source.startswith("."):
            assert (DEPLOY / source).resolve().is_dir()
            assert mode == ["ro"]


def test_every_named_volume_and_secret_is_used() -> None:
    used = {v.split(":")[0] for s in SERVICES.values() for v in s["volumes"]}
    assert set(COMPOSE["volumes"]) <= used
    assert set(COMPOSE["secrets"]) == {
        secret for s in SERVICES.values() for secret in s.get("secrets", ())
    }


def test_the_host_publishes_the_ports_it_listens_on() -> None:
    expected = {
        default_of(host_command, "bootstrap_port"),
        default_of(host_command, "service_port"),
        page.PORT,
    }
    assert {tuple(map(int, p.split(":"))) for p in SERVICES["host"]["ports"]} == {
        (p, p) for p in expected
    }
    assert {int(p) for p in arguments_of("EXPOSE")[0].split()} == expected


@pytest.mark.parametrize("name", [n for n, s in SERVICES.items() if s.get("profiles") != ["setup"]])
def test_a_healthcheck_asks_a_port_the_service_listens_on(name: str) -> None:
    service = SERVICES[name]
    check = service["healthcheck"]
    asked = int(re.search(r"'127\.0\.0\.1', (\d+)", " ".join(check["test"])).group(1))  # type: ignore[union-attr]
    listens = (
        {default_of(host_command, "service_port")}
        if name == "host"
        else {int(x) for x in re.findall(r"/tcp/(\d+)", " ".join(service["command"]))}
    )
    assert asked in listens
    compile(check["test"][-1], "healthcheck", "exec")
    assert check["retries"] >= 2
    assert check["start_period"]


@pytest.mark.parametrize("name", PEERS)
def test_an_invite_is_a_secret_file_and_the_end_of_the_run_ends_the_container(name: str) -> None:
    service = SERVICES[name]
    assert service["command"][1] == "/run/secrets/invite"
    assert service["secrets"] == ["invite"]
    assert service["restart"].startswith("on-failure")
    assert COMPOSE["secrets"]["invite"]["file"].startswith("./secrets/")
    assert "secrets/" in (DEPLOY / ".gitignore").read_text().split()


@pytest.mark.parametrize("name", SERVICES)
def test_mounted_configurations_exist_and_load(name: str) -> None:
    words = SERVICES[name]["command"]
    for option, cls in (("--config", PeerConfig), ("--from", Manifest)):
        if option in words:
            # /peers is mounted from peers/
            load_toml(cls, ROOT / words[words.index(option) + 1].lstrip("/"))


def test_the_image_is_built_from_this_dockerfile() -> None:
    for service in SERVICES.values():
        assert (DEPLOY / service["build"]["context"]).resolve() == ROOT
        assert (ROOT / service["build"]["dockerfile"]).is_file()


def test_the_systemd_unit_runs_a_bootstrap_node_that_keeps_its_identity() -> None:
    unit = configparser.ConfigParser()
    unit.read(DEPLOY / "decentra-bootstrap.service")
    service = unit["Service"]
    _, *words = shlex.split(service["ExecStart"])

    assert find_problem(shlex.join(["decentra", *words])) is None
    assert words[words.index("--dir") + 1] == f"/var/lib/{service['StateDirectory']}"
    assert service.getboolean("DynamicUser")


# ---------------------------------------------------------------- Dockerfile


def test_dockerfile_is_sound() -> None:
    known = {
        "FROM",
        "ARG",
        "WORKDIR",
        "RUN",
        "COPY",
        "ENV",
        "USER",
        "VOLUME",
        "EXPOSE",
        "STOPSIGNAL",
        "HEALTHCHECK",
        "ENTRYPOINT",
        "CMD",
    }
    names = [name for name, _ in instructions()]
    assert set(names) <= known
    assert names[0] == "FROM"
    assert all(
        ":" in image.split()[0] and not image.split()[0].endswith(":latest")
        for image in arguments_of("FROM")
    )
    assert names.count("ENTRYPOINT") == names.count("CMD") == names.count("HEALTHCHECK") == 1


def test_image_runs_as_a_user_without_rights_that_owns_the_state() -> None:
    last_from = max(i for i, (name, _) in enumerate(instructions()) if name == "FROM")
    final = instructions()[last_from:]
    uid = next(rest for name, rest in final if name == "USER").split(":")[0]
    assert int(uid) >= 1000
    setup = next(rest for name, rest in final if name == "RUN")
    assert f"--uid {uid}" in setup
    assert re.search(r"install -d -o decentra -g decentra .* /state", setup)
    order = [name for name, _ in final]
    assert order.index("RUN") < order.index("USER") < order.index("ENTRYPOINT")
    assert {service["user"].split(":")[0] for service in SERVICES.values()} == {uid}


def test_image_copies_what_pyproject_needs_and_nothing_secret() -> None:
    copied = {
        source
        for rest in arguments_of("COPY")
        if "--from" not in rest
        for source in rest.split()[:-1]
    }
    assert {"pyproject.toml", "README.md", "LICENSE", "decentra"} == copied, (
        "readme and licence are named in pyproject.toml"
    )
    assert all((ROOT / source).exists() for source in copied)


def test_image_starts_decentra() -> None:
    entry = json.loads(arguments_of("ENTRYPOINT")[0])
    command = json.loads(arguments_of("CMD")[0])
    assert find_problem(shlex.join([*entry, *command])) is None
    assert entry == ["decentra"]
    state = arguments_of("ENV")[0]
    assert "XDG_STATE_HOME=/state" in state, "the default state directory follows it"
    assert json.loads(arguments_of("VOLUME")[0]) == ["/state"]


def test_commands_in_comments_exist() -> None:
    for path in (DEPLOY / "compose.yaml", DEPLOY / "Dockerfile"):
        for line in commands_in_comments(path.read_text()):
            assert find_problem(line) is None, path
