"""Routes each chat message to an adapter from a library, served by llama.cpp's server.

    llama-server -m base.gguf --lora clinic.gguf,tutor.gguf
    python route_llama_cpp.py helpers http://127.0.0.1:8080 "What causes gout?" "Is it curable?"

Each GGUF file must be named after its adapter in the library. See docs/model-tools.md for how to
convert the adapters.
"""

import json
import sys
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import decentra

MAX_ANSWER_TOKENS = 200


def call(url: str, body: dict[str, Any] | None = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    with urlopen(Request(url, data, {"Content-Type": "application/json"})) as response:
        return json.load(response)


def answer(server: str, messages: list[dict[str, str]], adapter: str | None) -> str:
    ids = {Path(each["path"]).stem: each["id"] for each in call(f"{server}/lora-adapters")}
    if adapter is not None and adapter not in ids:
        sys.exit(f"the server has not loaded {adapter}.gguf; add it to --lora")
    request = {
        "messages": messages,
        "max_tokens": MAX_ANSWER_TOKENS,
        "temperature": 0,
        # An empty list would leave all adapters enabled, so set every scale explicitly.
        "lora": [{"id": ids[name], "scale": float(name == adapter)} for name in ids],
        "cache_prompt": False,  # another adapter may have filled the cache
    }
    return call(f"{server}/v1/chat/completions", request)["choices"][0]["message"]["content"]


if __name__ == "__main__":
    library, server, *questions = sys.argv[1:]
    router = decentra.Router(library)
    messages = []
    for question in questions:
        messages.append({"role": "user", "content": question})
        adapter = router.choose(messages)
        text = answer(server, messages, adapter)
        messages.append({"role": "assistant", "content": text})
        print(f"{adapter or 'base'}: {text}")
