"""A stand-in for the upload API of the Hugging Face Hub, on loopback. It stores no large files."""

import base64
import json
import sys
import threading
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from tests.support.processes import Command


@dataclass
class UploadHub:
    """Has one repository, under any name.

    Attributes:
        endpoint: The value for `HF_ENDPOINT`.
        status: If set, every request gets this error.
        is_private: Whether the repository is private.
        created: The request that last created a repository.
        commits: The files of each commit, by the commit's id.
        tags: The commit of each tag.
    """

    endpoint: str = ""
    status: int = 0
    is_private: bool = True
    created: dict[str, Any] = field(default_factory=dict)
    commits: dict[str, dict[str, bytes]] = field(default_factory=dict)
    tags: dict[str, str] = field(default_factory=dict)

    def log_in(self, command: Command) -> None:
        """Makes a command use this Hub. It needs a new interpreter, which reads the variables."""
        command.env |= {
            "HF_ENDPOINT": self.endpoint,
            "HF_TOKEN": "hf_secret",
            "HF_HUB_OFFLINE": "0",
        }
        command.launcher = (sys.executable,)

    @property
    def files(self) -> dict[str, bytes]:
        """The files of the main branch."""
        return next(reversed(self.commits.values()), {})

    def commit(self, files: dict[str, bytes]) -> str:
        """Makes these the files of the main branch, and returns the commit's id."""
        oid = f"{len(self.commits):040}"
        self.commits[oid] = files
        return oid

    def answer(self, method: str, path: str, body: bytes) -> tuple[int, Any]:
        """Returns the status, and the content as bytes or as an object for JSON."""
        name = path.rpartition("/")[2]
        if path == "/api/repos/create":
            self.created = json.loads(body)
            repository = f"{self.created['organization']}/{self.created['name']}"
            return 200, {"url": f"{self.endpoint}/{repository}"}
        if "/preupload/" in path:
            mode = {"uploadMode": "regular", "shouldIgnore": False}
            files = json.loads(body)["files"]
            return 200, {"files": [{"path": file["path"], **mode} for file in files]}
        if "/commit/" in path:
            oid = self.commit(self._apply(map(json.loads, body.splitlines())))
            url = f"{self.endpoint}{path.removeprefix('/api/models').replace('main', oid)}"
            return 200, {"commitOid": oid, "commitUrl": url}
        if "/tag/" in path and method == "DELETE":
            return 200 if self.tags.pop(name, None) else 404, {}
        if "/tag/" in path:
            tag = json.loads(body)["tag"]
            return (409, {}) if tag in self.tags else (200, self.tags.setdefault(tag, name))
        if "/tree/" in path:
            return 200, [
                {"type": "file", "path": file, "size": 1, "oid": ""} for file in self.files
            ]
        if "/resolve/" in path:
            return (200, self.files[name]) if name in self.files else (404, {})
        if name == "refs":
            tags = [{"name": tag, "ref": tag, "targetCommit": self.tags[tag]} for tag in self.tags]
            return 200, {"branches": [], "converts": [], "tags": tags}
        siblings = [{"rfilename": file} for file in self.files]
        return 200, {"id": name, "private": self.is_private, "siblings": siblings}

    def _apply(self, operations: Iterable[dict[str, Any]]) -> dict[str, bytes]:
        files = dict(self.files)
        for operation in operations:
            value = operation["value"]
            if operation["key"] == "file":
                files[value["path"]] = base64.b64decode(value["content"])
            elif operation["key"] == "deletedFile":
                del files[value["path"]]
        return files


@contextmanager
def accept_uploads() -> Iterator[UploadHub]:
    """Runs an `UploadHub` on a free port of loopback."""
    hub = UploadHub()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, answer = hub.status, b""
            if not status:
                status, answer = hub.answer(self.command, self.path.partition("?")[0], body)
            content = answer if isinstance(answer, bytes) else json.dumps(answer).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.send_header("ETag", f"{zlib.crc32(content):x}")
            self.send_header("X-Repo-Commit", f"{len(hub.commits):040}")
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else content)

        do_GET = do_HEAD = do_DELETE = do_POST

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        hub.endpoint = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield hub
        finally:
            server.shutdown()
