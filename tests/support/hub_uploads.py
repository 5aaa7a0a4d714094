"""A stand-in for the upload API of the Hugging Face Hub, on loopback. It stores no large files."""

import base64
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


@dataclass
class UploadHub:
    """Accepts uploads to any repository.

    Attributes:
        endpoint: The value for `HF_ENDPOINT`.
        status: If set, every request gets this error.
        created: The request that last created a repository.
        commits: The files of each commit, by the commit's id.
        tags: The commit of each tag.
    """

    endpoint: str = ""
    status: int = 0
    created: dict[str, Any] = field(default_factory=dict)
    commits: dict[str, dict[str, bytes]] = field(default_factory=dict)
    tags: dict[str, str] = field(default_factory=dict)

    @property
    def variables(self) -> dict[str, str]:
        """The environment of a client that is logged in here."""
        return {"HF_ENDPOINT": self.endpoint, "HF_TOKEN": "hf_secret", "HF_HUB_OFFLINE": "0"}

    def answer(self, path: str, body: bytes) -> Any:
        if path == "/api/repos/create":
            self.created = json.loads(body)
            return {"url": f"{self.endpoint}/{self.created['organization']}/{self.created['name']}"}
        if "/preupload/" in path:
            mode = {"uploadMode": "regular", "shouldIgnore": False}
            return {"files": [{"path": file["path"], **mode} for file in json.loads(body)["files"]]}
        if "/commit/" in path:
            lines = [json.loads(line) for line in body.splitlines()]
            files = [line["value"] for line in lines if line["key"] == "file"]
            oid = f"{len(self.commits):040}"
            self.commits[oid] = {file["path"]: base64.b64decode(file["content"]) for file in files}
            url = f"{self.endpoint}{path.removeprefix('/api/models').replace('main', oid)}"
            return {"commitOid": oid, "commitUrl": url}
        if "/tag/" in path:
            self.tags[json.loads(body)["tag"]] = path.rpartition("/")[2]
        return {}


@contextmanager
def accept_uploads() -> Iterator[UploadHub]:
    """Runs an `UploadHub` on a free port of loopback."""
    hub = UploadHub()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            answer = b"" if hub.status else json.dumps(hub.answer(self.path, body)).encode()
            self.send_response(hub.status or 200)
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

        do_GET = do_POST

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        hub.endpoint = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield hub
        finally:
            server.shutdown()
