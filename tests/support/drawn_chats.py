"""Seeded chats in which every piece of text is unique, and encoders for all of TRL's templates."""

import random
import re
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

import trl
from jinja2 import TemplateError
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast
from trl.chat_template_utils import get_chat_template_end_of_turn_token_id

from decentra.train.rows.encoding import RowEncoder

FOLDER = Path(trl.__file__).with_name("chat_templates")
TEMPLATES = sorted(path.stem for path in FOLDER.glob("*.jinja"))
BOS = "<|start of text|>"
EOS = "<|end of text|>"
# The tokens that end a call or open the next turn, and are in the models' generation configs.
OTHER_STOPS = ("<|call|>", "<|eom_id|>", "<|observation|>", "<|tool_response>")
CONTROL_TOKEN = re.compile(
    r"<[|\uff5c][^<>\s]*>|<\w+\|>|<(start|end)_of_\w+>|\[/?(INST|SYSTEM_PROMPT)\]|</s>"
)
SCHEMA = {
    "type": "object",
    "properties": {
        "note": {"type": "string", "description": "A note"},
        "hive": {"type": "integer", "description": "Its number"},
    },
    "required": ["hive"],
}
TOOLS = [
    {"type": "function", "function": {"name": name, "description": "A tool", "parameters": SCHEMA}}
    for name in ("weigh", "count")
]
FORMS = (
    *("{}", "{}", "{} it is.", " {}\n", "~{}", "{}\n\n- a\n- b", "{} caf\u00e9 \U0001f41d"),
    *('"{}" <b> & {{{{ c }}}}', "{} it's a\\b"),
)


@cache
def template_encoder(name):
    """Returns an encoder with one token per byte, and the template's delimiters as tokens."""
    template = (FOLDER / f"{name}.jinja").read_text()
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    backend = Tokenizer(models.BPE({symbol: index for index, symbol in enumerate(alphabet)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.decoder = decoders.ByteLevel()
    backend.add_special_tokens(sorted({match[0] for match in CONTROL_TOKEN.finditer(template)}))
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token=BOS, eos_token=EOS, chat_template=template
    )
    stop_tokens = [EOS, *(token for token in OTHER_STOPS if token in template)]
    with suppress(TemplateError):  # Some templates for images accept only content parts.
        if (end_of_turn := get_chat_template_end_of_turn_token_id(tokenizer)) is not None:
            stop_tokens.append(tokenizer.convert_ids_to_tokens(end_of_turn))
    return RowEncoder(tokenizer, list(dict.fromkeys(stop_tokens)))


@dataclass
class DrawnChat:
    """A row, and the unique words that mark its pieces.

    Attributes:
        row: The row as a file would have it.
        answers: For each answer to train on, the words of its reasoning, its text and its calls.
        masked: The words in all other messages.
        features: What the chat has besides plain questions and answers.
    """

    row: dict
    answers: list = field(default_factory=list)
    masked: list = field(default_factory=list)
    features: set = field(default_factory=set)


def draw_chat(seed, stop_token):
    """Returns a chat with up to three questions. Some texts spell `stop_token`."""
    rng = random.Random(seed)
    messages = []
    chat = DrawnChat({"messages": messages})
    numbers = iter(range(100, 1000))
    wanted = ("system", "reasoning", "calls", "words", "parallel", "split", "excluded", "spelt")
    allowed = {feature for feature in wanted if rng.random() < 0.35}
    reasoning_form = rng.choice(["field", "tags", "closing tag"])

    def has(feature):
        is_used = feature in allowed and rng.random() < 0.75
        chat.features |= {feature} if is_used else set()
        return is_used

    def text(words):
        words.append(f"w{next(numbers)}w")
        spelt = f"Say {stop_token}. " if has("spelt") else ""
        return spelt + rng.choice(FORMS).format(words[-1])

    def add_answer(num_calls):
        reasoning, words, calls = [], [], []
        message = {"role": "assistant", "content": None}
        if not num_calls or has("words"):
            message["content"] = text(words)
        if has("reasoning"):
            if reasoning_form == "field":
                message["reasoning_content"] = text(reasoning)
            else:
                start = "<think>\n" if reasoning_form == "tags" else ""
                rest = message["content"] or ""
                message["content"] = f"{start}{text(reasoning)}\n</think>\n\n{rest}"
        tool_calls = []
        for _ in range(num_calls):
            arguments = {"hive": next(numbers), "note": text(calls)}
            function = {"name": rng.choice(["weigh", "count"]), "arguments": arguments}
            tool_calls.append({"id": f"call_{next(numbers)}", "function": function})
        if tool_calls and message["content"] and has("split"):
            messages.append(message)
            messages.extend({"role": "tool_call", "content": call} for call in tool_calls)
        else:
            messages.append(message | {"tool_calls": tool_calls})
        for call in tool_calls:
            result = {"content": text(chat.masked), "tool_call_id": call["id"]}
            messages.append({"role": "tool", **result})
        chat.answers.append((reasoning, words, calls))

    if has("system"):
        messages.append({"role": "system", "content": text(chat.masked)})
    for remaining in reversed(range(rng.randint(1, 3))):
        messages.append({"role": "user", "content": text(chat.masked)})
        for _ in range(2):
            if has("calls"):
                chat.row["tools"] = TOOLS
                add_answer(2 if has("parallel") else 1)
        add_answer(0)
        if remaining and has("excluded"):
            messages[-1] |= rng.choice([{"weight": 0}, {"loss": False}])
            chat.masked += [word for words in chat.answers.pop() for word in words]
    return chat
