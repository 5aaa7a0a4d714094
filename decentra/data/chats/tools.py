"""Converts each vendor's tool definitions to the format that chat templates expect. No I/O."""

from typing import Any

from decentra.data.values import filled, parse_if_json, parse_json

_DECLARATIONS = ("functionDeclarations", "function_declarations")


def normalize_tools(tools: Any, name: str = "tools") -> list[dict[str, Any]] | None:
    """Converts the list of tool definitions in the column `name`, or its JSON text."""
    normalized = []
    for raw_tool in parse_json(tools, repr(name), list):
        tool = parse_json(raw_tool, "a tool", dict)
        declarations = next(filter(None, map(tool.get, _DECLARATIONS)), None)  # Gemini
        for each in declarations if isinstance(declarations, list) else [tool]:
            normalized.append(_wrap_function(parse_json(each, "a tool", dict)))
    return normalized or None


def has_tool_definitions(value: Any) -> bool:
    """Returns whether a cell is a list of tool definitions, judging by the first one's keys."""
    match parse_if_json(value):
        case [first, *_] if isinstance(tool := parse_if_json(first), dict):
            tool = filled(tool)
            function = tool["function"] if isinstance(tool.get("function"), dict) else tool
            has_schema = not function.keys().isdisjoint(("parameters", "input_schema"))
            is_wrapped = not tool.keys().isdisjoint((*_DECLARATIONS, "toolSpec"))
            return is_wrapped or ("name" in function and has_schema)
    return False


def _wrap_function(tool: dict[str, Any]) -> dict[str, Any]:
    match tool:
        case {"toolSpec": {"inputSchema": {"json": schema}} as spec}:  # Bedrock
            tool = {key: spec[key] for key in spec if key != "inputSchema"} | {"parameters": schema}
    if "name" not in tool or "function" in tool:
        return tool
    function = {"parameters" if key == "input_schema" else key: tool[key] for key in tool}
    return {"type": "function", "function": function}
