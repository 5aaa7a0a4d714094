"""Private keys, API tokens, invites and configuration files do not become training rows."""

import base64
import gzip
import html
import json
import quopri
import random
import string
import textwrap
from pathlib import Path
from urllib.parse import quote

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from decentra.data.credentials import find_credential
from decentra.data.key_material import is_key_material
from decentra.data.readers import PASSAGE_CHARACTERS
from decentra.data.report import RowReport
from decentra.data.rows import read_rows
from decentra.errors import DataError
from decentra.ids import RunId
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import Keypair, save_key

MIXED = "".join(random.Random(0).choices(string.ascii_letters + string.digits, k=200))
NOTE = "The bees swarmed in May.\n"
INVITE = Invite(
    RunId(MIXED[:32].encode().hex()), bytes(32), services=("127.0.0.1:1",), token=b"token"
).encode()


def pem(key_format: serialization.PrivateFormat) -> str:
    key = Ed25519PrivateKey.from_private_bytes(MIXED[:32].encode())
    encoding = serialization.Encoding.PEM
    return key.private_bytes(encoding, key_format, serialization.NoEncryption()).decode()


PKCS8 = pem(serialization.PrivateFormat.PKCS8)
SECRETS = {
    "Hugging Face": f"It is hf_{MIXED[:34]}.",
    "GitHub": f"git clone https://ghp_{MIXED[:36]}@example.org/bees",
    "AWS": f"(AKIA{MIXED[:16].upper()})",
    "Slack": f'"Use this:\\nxoxb-123456789012-123456789012-{MIXED[:24]}"',
    "OpenAI": f"KEY=sk-proj-{MIXED[:100]}",
    "Anthropic": f"sk-ant-api03-{MIXED[:93]}AA, thanks",
    "Slack webhook": f"\u00e9 https://hooks.slack.com/services/T012345678/B012345678/{MIXED[:24]}",
    "Google": f"?key=AIza{MIXED[:35]}&q=bees",
    "Stripe": f"It is sk_live_{MIXED[:24]}.",
    "Groq": f"[gsk_{MIXED[:52]}]",
    "JWT": f"Bearer eyJhbGciOiJIUzI1NiJ9.eyJ{MIXED[:60]}.{MIXED[60:103]}, it said",
    "Telegram": f"/bot7314159265:AA{MIXED[:33]}/getMe",
    "Azure": f"AccountName=bees;AccountKey={MIXED[:86]}==;",
    "password in a URL": f"postgres://anna:{MIXED[:16]}@db.bees.org/hives",
    "PuTTY": f"PuTTY-User-Key-File-3: ssh-ed25519\nPrivate-Lines: 1\n{MIXED[:48]}\n",
    "PKCS #8": PKCS8,
    "OpenSSH": pem(serialization.PrivateFormat.OpenSSH),
    "string literal": f"KEY = {PKCS8!r}",
    "base64": base64.b64encode(PKCS8.encode()).decode(),
    "PGP": f"-----BEGIN PGP PRIVATE KEY BLOCK-----\nVersion: 2\n\n{MIXED[:64]}\n",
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


ESCAPES = {
    "Markdown": lambda text: text.replace("_", "\\_").replace("-", "\\-"),
    "Markdown in JSON": lambda text: json.dumps(text.replace("_", "\\_")),
    "italics": lambda text: f"_{text}_",
    "bold": lambda text: f"**{text}**",
    "LaTeX": lambda text: text.replace("_", "\\textunderscore{}"),
    "colour": lambda text: f"\x1b[1;32m{text}\x1b[0m",
    "colour in JSON": lambda text: json.dumps(f"\x1b[32m{text}"),
    "highlighted by grep": lambda text: f"\x1b[01;31m\x1b[K{text[:2]}\x1b[m\x1b[K{text[2:]}",
    "Unicode in JSON": lambda text: "\\u003d" + text.replace("_", "\\u005f"),
    "URL": lambda text: f"next%3d{quote(text).replace('_', '%5F')}%26",
    "URL twice": lambda text: quote(quote(f"key={text}&")),
    "HTML": lambda text: html.escape(f'"{text}"').replace("_", "&#95;").replace("-", "&#x2d;"),
    "word breaks": lambda text: text.replace("_", "_<wbr>").replace("-", "-\u200b"),
    "email": lambda text: quopri.encodestring(f"{'Hello. ' * 8}key={text}".encode()).decode(),
    "Excel": lambda text: f"Note_x000D_{text}",
    "Chinese": lambda text: f"\u5bc6\u94a5\u662f{text}\u3002",
}
TOKENS = [
    *(f"{prefix}{MIXED[:length]}" for prefix, length in {"hf_": 34, "ghp_": 36, "r8_": 37}.items()),
    *(f"glpat-{MIXED[:20]}", f"sk-{MIXED[:48]}", f"AKIA{MIXED[:16].upper()}", f"AIza{MIXED[:35]}"),
    *(f"github_pat_{MIXED[:22]}_{MIXED[22:81]}", f"dckr_pat_{MIXED[:27]}", PKCS8, INVITE),
]


@pytest.mark.parametrize("escape", ESCAPES.values(), ids=ESCAPES)
def test_no_escape_hides_a_credential(escape) -> None:
    assert not [token for token in TOKENS if not find_credential(f"Use {escape(token)} here.")]


@pytest.mark.parametrize(
    "sentence",
    [
        "It starts with -----BEGIN PRIVATE KEY-----. Otherwise, convert it with openssl.",
        "-----BEGIN RSA PRIVATE KEY-----\n<contents of the file>\n-----END RSA PRIVATE KEY-----",
        f"-----BEGIN PRIVATE KEY-----\n{MIXED[:52]}...\n-----END PRIVATE KEY-----",
        f"After -----BEGIN OPENSSH PRIVATE KEY-----, publish ssh-ed25519 {MIXED[:68]}",
        f"Check -----BEGIN PRIVATE KEY----- with the digest {MIXED[:32].encode().hex()}",
        "Its first line is PuTTY-User-Key-File-3: ssh-ed25519, and then Private-Lines: 1",
        "In base64 it begins with LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0t.",
        f"AGE-SECRET-KEY-1{'X' * 58}",
        "glpat-your-personal-access-token-here or glpat-REPLACE_WITH_YOUR_OWN_TOKEN",
        "xoxb-1234567890-not-a-real-slack-bot-credential",
        "sk-proj-put-the-key-of-your-own-project-in-this-place",
        "sk_live_YourStripeSecretKeyGoesHere and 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",
        f"ghp_1234567890{string.ascii_lowercase} and hf_{string.ascii_letters[:34]}",
        "decentra join decentra2_the-invite-from-your-organiser",
        "postgres://username:password@localhost:5432/database",
    ],
)
def test_a_placeholder_is_no_credential(sentence: str) -> None:
    assert find_credential(sentence) is None
    assert find_credential(f"{sentence}\n{NOTE * 20}The commit is {MIXED[:40]}.") is None


@pytest.mark.parametrize(
    ("alphabet", "length"),
    [
        (string.ascii_uppercase + "234567", 16),
        (string.ascii_letters + string.digits + "_-", 20),
        (string.ascii_letters, 34),
        ("0123456789abcdef", 32),
    ],
)
def test_random_keys_are_rarely_mistaken_for_placeholders(alphabet: str, length: int) -> None:
    rng = random.Random(0)
    keys = ["".join(rng.choices(alphabet, k=length)) for _ in range(2000)]
    assert sum(not is_key_material(key) for key in keys) <= 2
