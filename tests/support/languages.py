"""Texts in several languages, for peers whose data differs.

They are the sayings in Debian 12's fortune packages. Those have licences of their own, so `apt-get`
downloads them when they are first needed. Nothing is installed.
"""

import hashlib
import subprocess
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

# The defaults of `init` were first chosen with the first set. Russian has another script.
SETS = {"languages": ("en", "de", "it", "pl"), "other_languages": ("cs", "es", "ru", "en")}
# By language: the package, and the start of its SHA-256 hash.
PACKAGES = {
    "cs": ("fortunes-cs=2.0.9-1.1", "5a38a15bcd58c6a2f777a1f2db8d51da"),
    "de": ("fortunes-de=0.35-1", "03fe7a7912935bd3d4e02e38d79ef32a"),
    "es": ("fortunes-es=1.36", "54636edc1a4384093b68d1666c7e702c"),
    "it": ("fortunes-it=1.99-4.1", "675df6ecb00c3b67d06b39ab223ff17f"),
    "pl": ("fortunes-pl=0.0.20130525-3", "39602aece2081a67c9e95ff7f6e8b0b8"),
    "ru": ("fortunes-ru=1.52-3.1", "2dc76af9c0e02e2926d36f88dcb685bb"),
    "en": ("fortunes=1:1.99.1-7.3", "41d0551dc0ff52f875a2ecef7c39da2f"),
}
FOLDER = Path(__file__).parents[2] / ".report" / "languages"
DOCUMENT_CHARACTERS = 2000
SEPARATOR = "\n%\n"  # between two sayings in a file


@cache
def read_language(language: str) -> list[str]:
    """Returns documents that each have some sayings. No saying occurs twice."""
    sayings = set()
    for path in _unpacked(language).glob("usr/share/games/fortunes/**/*"):
        is_index = path.suffix == ".dat" or path.is_symlink()
        if path.is_file() and not is_index and "off" not in path.parts:  # "off" is offensive
            text = path.read_bytes().decode(errors="ignore").replace("\0", "")
            sayings.update(saying.strip() for saying in text.split(SEPARATOR))
    sayings.discard("")

    documents = []
    document = ""
    for saying in sorted(sayings, key=lambda text: hashlib.sha256(text.encode()).digest()):
        document += f"{saying}\n\n"
        if len(document) >= DOCUMENT_CHARACTERS:
            documents.append(document)
            document = ""
    return documents


def _unpacked(language: str) -> Path:
    package, digest = PACKAGES[language]
    folder = FOLDER / digest
    if folder.is_dir():
        return folder
    FOLDER.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=FOLDER) as scratch:
        subprocess.run(["apt-get", "-qq", "download", package], cwd=scratch, check=True)
        (archive,) = Path(scratch).glob("*.deb")
        is_same = hashlib.sha256(archive.read_bytes()).hexdigest().startswith(digest)
        assert is_same, f"{package} is not the file with which the results were measured"
        unpacked = Path(scratch, language)
        subprocess.run(["dpkg-deb", "--extract", archive, unpacked], check=True)
        unpacked.rename(folder)
    return folder
