"""Shows, records and compares the arguments of the factories of a user's protocol and compressor."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from gossip_jax.compression import Compressor
from gossip_jax.runner.config import Resolved, resolve, typed, user_objects
from gossip_jax.runner.config.user_protocol import OwnSpec, states_dropout
from gossip_jax.runner.trainer.update.optimizer import learning_rate, protocol_arguments
from gossip_jax.runner.util.flag_names import flag


class _Named(str):
    """Stands for a value that has no short text."""


def of(config: Resolved) -> dict[str, dict[str, str]]:
    """Returns the arguments of a user's factories as text, by name. This imports the factories.

    The result has the key "protocol" or "compressor" for each of the two that is a user's.
    """
    by_setting: dict[str, dict[str, object]] = {}
    spec = config.spec
    if isinstance(spec, OwnSpec):
        # The peak rate, the epoch's length and the key are dummies, since the text only names them.
        options = protocol_arguments(config, learning_rate(config, 1.0, 1), None)
        options["key"] = _Named("the run's key")
        if options.get("learning_rate"):
            options["learning_rate"] = _Named("the run's schedule")
        if config.varies("alpha"):  # by a schedule or a controller
            options["alpha"] = _Named("each step's α")
        user_spec, arguments = spec.arguments(**options)
        by_setting["protocol"] = (
            user_objects.defaults_of(user_spec.make or user_spec.factory) | arguments
        )
    if config.has_own_compressor:
        reference = config["compressor"]
        # `sizes` are the `fraction` and `bits` that the user has given, and the defaults of both.
        function, arguments = user_objects.compressor_call(
            reference, config.data.task_dir, *config.sizes
        )
        by_setting["compressor"] = user_objects.defaults_of(function) | arguments
    texts = {}
    for setting, values in by_setting.items():
        texts[setting] = {name: _text(value) for name, value in values.items()}
    return texts


def describe(config: Resolved) -> Iterator[str]:
    """Yields a line for each of a user's factories."""
    for setting, arguments in of(config).items():
        line = f"{setting} {config[setting]}({_listed(arguments)})"
        if setting == "protocol" and config.spec.needs_schedule:
            names = [name for name in ("peers", "graph", "routes", "p", "period") if config[name]]
            flags = (f"{flag(name)} {config[name]}" for name in names if name not in config.unused)
            line += f", on the rounds of {' '.join(flags)}"
        yield line


def warnings(config: Resolved) -> Iterator[str]:
    """Yields a warning wherever a user's factory may not get what the user means."""
    if config.has_own_compressor:
        size_settings, _ = config.sizes  # `fraction` and `bits`, if the user has given them
        argument_names: set[str] = set()
        for arguments in of(config).values():
            argument_names.update(arguments)
        ignored = ", ".join(flag(name) for name in size_settings if name not in argument_names)
        if ignored:
            yield f"without an effect, since {config['compressor']} has no such argument: {ignored}"
    spec = config.spec
    if not isinstance(spec, OwnSpec):
        return
    user_spec = spec.reference.load()[0]
    name = config.communication.protocol
    may_drop_out = config.skips_steps or config.faults.on_nan in ("isolate", "restart")
    if may_drop_out and not states_dropout(user_spec):
        yield (
            f"workers may drop out in this run ({flag('drop_rate')}, {flag('pace')}, "
            f"{flag('on_nan')}), and the Spec of {name} does not say that it is correct then: give it "
            "allows_dropout=True, or needs_all=True"
        )


def require_same(config: Resolved, settings: Mapping[str, Any], path: Path) -> None:
    """Raises ValueError if a user's factories got other arguments in a stored run with these settings.

    Only `left_to_factories` is taken from the stored run: the description of a user's protocol, and any
    `fraction` or `bits` not given now. Those may differ as long as the factories get equal arguments.
    """
    stored = {name: typed(name, settings[name]) for name in config.left_to_factories}
    if stored == config.select(stored):
        return
    stored_arguments = of(resolve(config.replace(**stored)))
    current_arguments = of(config)
    for setting in current_arguments:
        if stored_arguments.get(setting) != current_arguments[setting]:
            stored_text = _listed(stored_arguments.get(setting, {}))
            current_text = _listed(current_arguments[setting])
            raise ValueError(
                f"{path} belongs to a run in which {config[setting]} got other arguments: "
                f"({stored_text}) there, ({current_text}) here. Use "
                f"another directory, or move it elsewhere to have it run again"
            )


def _listed(arguments: Mapping[str, str]) -> str:
    return ", ".join(f"{name}={text}" for name, text in arguments.items())


def _text(value: object) -> str:
    """Returns a short text without a memory address."""
    if isinstance(value, _Named):
        return str(value)
    if isinstance(value, Compressor):
        return value.name
    text = repr(value)
    if " at 0x" in text or "\n" in text or len(text) > 80:
        return f"<{getattr(value, '__name__', type(value).__name__)}>"
    return text
