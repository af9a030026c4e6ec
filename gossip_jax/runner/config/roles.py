"""The role of a setting, declared as the metadata of its field.

A setting affects the `result` of a run, or only its `place` (devices and files). It may also be
compiled into the `program`, or be an option of a `protocol`. Records store the settings that affect the
result.
"""

RESULT = {"of": ("result",)}
COMPILED = {"of": ("result", "program")}
OPTION = {"of": ("result", "protocol")}  # the protocol's Spec says whether it is compiled
PLACE = {"of": ("place",)}
PLACE_COMPILED = {"of": ("place", "program")}

MAY_CHANGE = {"may_change": True}
"""`--resume` may give it another value."""

NOT_STORED = {"not_stored": True}
"""It is left out of `config.json`."""
