"""Private keys, API tokens, invites and configuration files do not become training rows."""

import base64
import gzip
import json
import string
import textwrap
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from decentra.data.readers import PASSAGE_CHARACTERS
from decentra.data.report import RowReport
from decentra.data.rows import read_rows
from decentra.errors import DataError
from decentra.ids import RunId
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import Keypair, save_key

NOTE = "The bees swarmed in May.\n"
INVITE = Invite(RunId("ab" * 32), bytes(32), services=("127.0.0.1:1",), token=b"token").encode()


def pem(key_format: serialization.PrivateFormat) -> str:
    key = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
    encoding = serialization.Encoding.PEM
    return key.private_bytes(encoding, key_format, serialization.NoEncryption()).decode()


PKCS8 = pem(serialization.PrivateFormat.PKCS8)
MIXED = (string.ascii_letters + string.digits) * 2
SECRETS = {
    "Hugging Face": f"It is hf_{MIXED[:34]}.",
    "GitHub": f"git clone https://ghp_{MIXED[:36]}@example.org/bees",
    "AWS": f"(AKIA{string.ascii_uppercase[:16]})",
    "Slack": f'"Use this:\\nxoxb-123456789012-123456789012-{MIXED[:24]}"',
    "OpenAI": f"KEY=sk-proj-{MIXED[:100]}",
    "Anthropic": f"sk-ant-api03-{MIXED[:93]}AA, thanks",
    "Slack webhook": f"\u00e9 https://hooks.slack.com/services/T012345678/B012345678/{MIXED[:24]}",
    "Google": f"?key=AIza{MIXED[:35]}&q=bees",
    "PKCS #8": PKCS8,
    "OpenSSH": pem(serialization.PrivateFormat.OpenSSH),
    "string literal": f"KEY = {PKCS8!r}",
    "base64": base64.b64encode(PKCS8.encode()).decode(),
    "PGP": f"-----BEGIN PGP PRIVATE KEY BLOCK-----\nVersion: 2\n\n{'lQ' * 32}\n",
    "invite": f"decentra join {INVITE}",
    "truncated invite": INVITE[:-4],
    "invite in an email": "\n> ".join(textwrap.wrap(INVITE, 24)),
}


def read(location: Path) -> tuple[list[str], RowReport]:
    report = RowReport()
    return [row.values["text"] for row in read_rows([location], report)], report


def test_a_folder_yields_documents_and_code_and_counts_other_types(tmp_path: Path) -> None:
    for name in ("a.MD", "b.py", "prod.env", "staging.env", "config.yaml", "passwords"):
        (tmp_path / name).write_text(name)
    (tmp_path / "c.txt.gz").write_bytes(gzip.compress(b"c.txt"))
    (tmp_path / "old.env.gz").write_bytes(gzip.compress(b"old.env"))

    texts, report = read(tmp_path)

    assert texts == ["a.MD", "b.py", "c.txt"]
    for count in ("(.env: 3)", "(.yaml: 1)", "(no suffix: 1)"):
        assert count in str(report)
    assert read(tmp_path / "config.yaml")[0] == ["config.yaml"]


@pytest.mark.parametrize("secret", SECRETS.values(), ids=SECRETS)
def test_a_document_with_a_secret_is_skipped_or_refused(secret: str, tmp_path: Path) -> None:
    (tmp_path / "bees.txt").write_text(NOTE)
    (tmp_path / "setup.md").write_text(f"{NOTE}{secret}\n{NOTE}")

    texts, report = read(tmp_path)

    assert texts == [NOTE]
    assert "setup.md: contains a" in str(report)
    with pytest.raises(DataError, match=r"setup\.md: contains .* never trained on"):
        read(tmp_path / "setup.md")


@pytest.mark.parametrize("secret", SECRETS.values(), ids=SECRETS)
def test_a_row_with_a_secret_is_skipped(secret: str, tmp_path: Path) -> None:
    chats = [
        [{"role": "user", "content": question}, {"role": "assistant", "content": "Yes."}]
        for question in (secret, NOTE)
    ]
    path = tmp_path / "chats.json"
    path.write_text(json.dumps([{"messages": chat} for chat in chats]))

    skipped, kept = read_rows([path], RowReport())

    assert not skipped.values
    assert "never trained on" in str(skipped.skip_reason)
    assert kept.question == NOTE


@pytest.mark.parametrize("secret", [PKCS8, INVITE], ids=["key", "invite"])
def test_a_secret_is_found_across_two_passages(secret: str, tmp_path: Path) -> None:
    path = tmp_path / "book.txt"
    path.write_text(" " * (PASSAGE_CHARACTERS - 15) + secret)
    with pytest.raises(DataError, match="never trained on"):
        read(path)


def test_a_key_file_of_decentra_is_refused(tmp_path: Path) -> None:
    save_key(tmp_path / "run.key", Keypair.from_seed(b"a" * 32))
    with pytest.raises(DataError, match="binary"):
        read(tmp_path / "run.key")


def test_a_manual_may_describe_keys_and_invites(tmp_path: Path) -> None:
    manual = (
        f"Replace ghp_{'x' * 36} or AKIAIOSFODNN7EXAMPLE. Call hf_hub_download.\n"
        f"This is no key: task-{MIXED[:48]}\n"
        "The file starts with `-----BEGIN OPENSSH PRIVATE KEY-----`. Keep it safe.\n"
        "An invite starts with decentra2_ and has several hundred characters.\n"
    )
    (tmp_path / "manual.md").write_text(manual)
    assert read(tmp_path)[0] == [manual]
