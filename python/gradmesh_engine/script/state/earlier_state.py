"""Translates the state of a script that a release before 0.9.0 has stored. training/checkpoint/earlier-scripts.ts has the formats."""

from typing import Any

from ..objects.attached import Attached

# A job that continues such a run marks the states that it writes itself.
TRANSLATED_KEY = "isTranslated"


def translate(state: dict[str, Any], earlier_format: int | None, attached: Attached) -> dict[str, Any]:
    """The list `frozen` has only parameters with a slot, and fewer had one. The others stay as the script has set them."""
    if earlier_format is None or state.get(TRANSLATED_KEY):
        return state
    had_slots = set() if earlier_format == 1 else {name for names in state["optimized"] for name in names}
    return state | {"frozen": [*state.get("frozen", []), *(name for name in attached.frozen_slots() if name not in had_slots)]}
