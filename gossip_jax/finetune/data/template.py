"""A model's chat template, rendered in a Jinja sandbox as transformers renders it."""

import datetime
import functools
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import jinja2
import jinja2.ext
import jinja2.nodes
import jinja2.parser
import jinja2.runtime
import jinja2.sandbox

from gossip_jax.finetune.models import hub
from gossip_jax.finetune.models.tokenizer import token_text
from gossip_jax.runner.tasks.records.json_lines import MAX_RECORD_CHARACTERS
from gossip_jax.runner.tasks.records.turns import Message
from gossip_jax.runner.util.files import brief, reason
from gossip_jax.runner.util.flag_names import flag

FILE = "chat_template.jinja"
NAMED_FOLDER = "additional_chat_templates"

MAX_STEPS = 10**6
"""The limit on calls and iterations over a range in one rendering, which ends an endless template."""

_MAX_BYTES = 2**20
_MAX_RENDERED = 2 * MAX_RECORD_CHARACTERS


class ChatTemplate:
    """The chat templates of a model. They are compiled on first use, since plain text needs none.

    Args:
      folder: the model's folder.
      replacement: the text of a template that replaces the model's.
      date: what a template gets as today, as YYYY-MM-DD. Default: today.

    Attributes:
      sources: the text of each template by name. Chats with tools use "tool_use", if there is one.
      date: the date that templates get, or "" if no template asks for it.
    """

    def __init__(self, folder: Path, replacement: str = "", date: str = ""):
        config = hub.read_json(folder / "special_tokens_map.json", is_optional=True)
        config |= hub.read_json(folder / "tokenizer_config.json", is_optional=True)
        self.sources = {"default": replacement} if replacement else _sources(folder, config)
        uses_date = any("strftime_now" in source for source in self.sources.values())
        self.date = (date or datetime.date.today().isoformat()) if uses_date else ""
        self._tokens: dict[str, str] = {}  # variables such as `eos_token`
        for key, entry in config.items():
            text = token_text(entry)
            if key.endswith("_token") and text is not None:
                self._tokens[key] = text
        self._sandbox = _Sandbox(self.date)
        self._compile = functools.cache(self._sandbox.from_string)

    @property
    def identity(self) -> list[object]:
        """JSON values that determine what is rendered."""
        return [self.sources, self.date, self._tokens]

    def render(
        self, messages: Sequence[Message], variables: Mapping[str, object], to_answer: bool = False
    ) -> str:
        """Returns the text of a chat; with `to_answer`, followed by the start of the assistant's turn.

        `variables` are the template's other inputs, such as `tools`.

        Raises:
          ValueError: there is no template, or it fails.
        """
        name = "tool_use" if variables.get("tools") and "tool_use" in self.sources else "default"
        if name not in self.sources:
            raise ValueError(
                f"the model has no chat template; give one with {flag('chat_template')} FILE"
            )
        pieces: list[str] = []
        num_characters = 0
        all_variables = {"tools": None, "documents": None, **self._tokens, **variables}
        self._sandbox.steps = 0
        try:
            template = self._compile(self.sources[name])
            for piece in template.generate(
                all_variables, messages=list(messages), add_generation_prompt=to_answer
            ):
                pieces.append(piece)
                num_characters += len(piece)
                _require(num_characters, _MAX_RENDERED, "characters")
        except jinja2.TemplateSyntaxError as error:
            raise ValueError(
                f"the chat template is invalid in its line {error.lineno}: {brief(error)}"
            ) from error
        except Exception as error:  # a template's expressions may raise anything
            raise ValueError(f"the chat template fails: {brief(error):.300}") from error
        return "".join(pieces).encode(errors="replace").decode()  # JSON can hold lone surrogates


def read_file(path: Path) -> str:
    """The template in a Jinja file or in a tokenizer's JSON; raises ValueError if there is none."""
    try:
        with path.expanduser().open("rb") as file:
            content = file.read(_MAX_BYTES + 1)
        is_utf16 = content.startswith((b"\xff\xfe", b"\xfe\xff"))
        text = content.decode("utf-16" if is_utf16 else "utf-8-sig").replace("\r\n", "\n")
    except OSError as error:
        raise ValueError(f"the chat template cannot be read: {reason(error)}") from error
    except UnicodeError as error:
        raise ValueError(f"the chat template {path} is not UTF-8") from error
    if path.suffix == ".json":
        text = _named(hub.read_json(path).get("chat_template")).get("default", "")
    elif len(content) > _MAX_BYTES:
        raise ValueError(f"the chat template {path} exceeds {_MAX_BYTES:,} bytes, which is the limit")
    if not text.strip():
        raise ValueError(f"{path} holds no chat template")
    return text


def _sources(folder: Path, config: Mapping[str, object]) -> dict[str, str]:
    """Returns a model's templates by name. Files take precedence over configs, as in transformers."""
    files = {"default": folder / FILE, "tool_use": folder / NAMED_FOLDER / "tool_use.jinja"}
    from_files = {
        name: path.read_text("utf-8", errors="replace")
        for name, path in files.items()
        if path.is_file()
    }
    if not config.get("chat_template"):
        config = hub.read_json(folder / "chat_template.json", is_optional=True)
    return from_files or _named(config.get("chat_template"))


def _named(stored: object) -> dict[str, str]:
    """Returns the templates in a config's `chat_template`: one text, or a list of named ones."""
    entries = stored if isinstance(stored, list) else [{"name": "default", "template": stored}]
    return {
        str(entry.get("name")): entry["template"]
        for entry in entries
        if isinstance(entry, dict) and isinstance(entry.get("template"), str)
    }


def _require(amount: float, limit: int, unit: str) -> None:
    """Ends a rendering that has taken more than `limit` characters or steps."""
    if amount > limit:
        raise jinja2.TemplateRuntimeError(f"it takes more than {limit:,} {unit}, which is the limit")


class _Generation(jinja2.ext.Extension):
    """Accepts transformers' {% generation %} blocks, and renders what is inside."""

    tags = {"generation"}  # noqa: RUF012

    def parse(self, parser: jinja2.parser.Parser) -> jinja2.nodes.Node:
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        return jinja2.nodes.Scope(body, lineno=line)


class _Sandbox(jinja2.sandbox.ImmutableSandboxedEnvironment):
    """A sandbox with the functions that chat templates expect, and with limits on their work."""

    intercepted_binops = frozenset(("*", "**"))

    def __init__(self, date: str):
        extensions = [_Generation, jinja2.ext.loopcontrols]
        super().__init__(trim_blocks=True, lstrip_blocks=True, extensions=extensions)

        def raise_exception(message: str) -> NoReturn:
            raise jinja2.TemplateError(message)

        def strftime_now(format: str) -> str:
            return datetime.date.fromisoformat(date).strftime(format)

        def tojson(
            value: object, ensure_ascii: bool = False, indent: int | None = None, **more: Any
        ) -> str:
            return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, **more)

        self.globals.update(raise_exception=raise_exception, strftime_now=strftime_now)
        self.filters["tojson"] = tojson  # Jinja's own filter escapes HTML and sorts the keys
        self.steps = 0

    def call(
        self,
        context: jinja2.runtime.Context,
        function: Callable[..., Any],
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Calls a function for the template, and counts the call and any range against `MAX_STEPS`."""
        result = super().call(context, function, *args, **kwargs)
        self.steps += 1
        if isinstance(result, range):
            self.steps += len(result)
        _require(self.steps, MAX_STEPS, "steps")
        return result

    def call_binop(self, context: jinja2.runtime.Context, operator: str, left: Any, right: Any) -> Any:
        """Refuses a power or a repetition whose result would be huge."""
        left_is_number = isinstance(left, int | float)
        right_is_number = isinstance(right, int | float)
        left_size = abs(left) if left_is_number else len(left)
        right_size = abs(right) if right_is_number else len(right)
        if operator == "**" or not (left_is_number and right_is_number):
            _require(left_size * right_size, MAX_STEPS, "steps")
        return super().call_binop(context, operator, left, right)
