"""Chat templates that use what those of published models use, and a tiny model for them."""

import json

from tests.support import tiny_llama

TEMPLATES = {
    # A system turn with the date and the tools, trimmed content, and another token after a call.
    "dated": """{{- bos_token }}<turn>system
Date: {{ strftime_now("%d %b %Y") if strftime_now is defined else "unknown" }}
{% if tools is not none %}
    {% for tool in tools %}
{{ tool | tojson(indent=1) }}
    {% endfor %}
{% endif %}
{% if messages[0].role == "system" %}
{{ messages[0].content }}{% set messages = messages[1:] %}
{% endif %}<end>
{%- for turn in messages %}<turn>{{ turn.role + "\\n" }}
    {%- if "tool_calls" in turn %}{{ turn.tool_calls[0].function | tojson }}<call>
    {%- else %}{{ turn.content | trim }}<end>{% endif %}
{%- endfor %}
{%- if add_generation_prompt %}{{ "<turn>assistant\\n" }}{% endif %}""",
    # Only the answers to the last question keep their reasoning, or get an empty block.
    "reasoning": """{%- set last = namespace(question=0) %}
{%- for turn in messages[::-1] %}
    {%- if turn.role == "user" %}{% set last.question = loop.revindex0 %}{% break %}{% endif %}
{%- endfor %}
{%- if tools %}{{ "<turn>tools\\n" + tools | tojson + "<end>\\n" }}{% endif %}
{%- for turn in messages %}{{ "<turn>" + turn.role + "\\n" }}
    {%- set parts = turn.content.split("</think>") %}
    {%- if turn.role == "assistant" and loop.index0 > last.question %}
        {{- (parts[0] if parts | length > 1 else "<think>") + "</think>" }}
    {%- endif %}
    {%- generation %}{{ parts[-1] }}{% endgeneration %}
    {%- for call in turn.tool_calls or [] %}{{ call.function | tojson }}{% endfor %}
    {{- "<end>\\n" }}
{%- endfor %}
{%- if add_generation_prompt %}{{ "<turn>assistant\\n" }}{% endif %}""",
    # Roles must alternate, the system text joins the first question, and the assistant is "model".
    "alternating": """{{ bos_token }}
{%- set has_system = messages[0]["role"] == "system" %}
{%- for turn in messages[has_system | int:] %}
    {%- if (turn["role"] == "user") != (loop.index0 % 2 == 0) %}
        {{- raise_exception("roles must alternate") }}
    {%- endif %}
    {{- "<turn>" + turn["role"].replace("assistant", "model") + "\\n" }}
    {%- if loop.first and has_system %}{{ messages[0]["content"] + "\\n\\n" }}{% endif %}
    {{- turn["content"] | trim + "<end>\\n" }}
{%- endfor %}
{%- if add_generation_prompt %}{{ "<turn>model\\n" }}{% endif %}""",
    # No generation prompt, and spaces around the answer.
    "bracketed": """{% for turn in messages %}
{%- if turn.role == "assistant" %} {{ turn.content }} {{ eos_token }}
{%- else %}{{ bos_token }}[Q] {{ turn.content }} [/Q]{% endif %}{% endfor %}""",
}
TOOLS = [{"type": "function", "function": {"name": "tide", "description": "<high> & löw"}}]
CALL = {"type": "function", "function": {"name": "tide", "arguments": {"pier": 3}}}


def turns(*texts, system=None):
    made = [{"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(texts)]
    return made if system is None else [{"role": "system", "content": system}, *made]


TALK = {"messages": turns("When?", "At 9 é.", "At 9 é.", " now ", system="Be brief.")}
THOUGHT = {"messages": turns("a?", "<think>x</think>b", "c?", "<think>y</think>d")}
TOOL_USE = {
    "tools": TOOLS,
    "messages": [
        *turns("Tide?"),
        {"role": "assistant", "content": "", "tool_calls": [CALL]},
        {"role": "tool", "content": "low"},
        {"role": "assistant", "content": "It is low."},
    ],
}


def write_model(folder, template="alternating"):
    tiny_llama.write(folder, vocab_size=323, max_position_embeddings=512)
    tokenizer = tiny_llama.tokenizer()
    tokenizer["added_tokens"] += [
        tokenizer["added_tokens"][0] | {"id": number, "content": text}
        for number, text in enumerate(("<turn>", "<end>", "<call>"), 320)
    ]
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    if template is not None:
        (folder / "chat_template.jinja").write_text(TEMPLATES.get(template, template))
    return folder


def write_lines(path, records):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def questions(count, start=0):
    """Chats of unequal length."""
    return [
        {"messages": turns(f"peer {n}?", "sends " * (1 + n % 4) + "now")}
        for n in range(start, start + count)
    ]
