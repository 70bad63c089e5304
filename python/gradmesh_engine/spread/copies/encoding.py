"""Turns the messages between a script and its trainers into JSON and back."""

import json
from typing import Any

_TYPES: dict[str, type[Message]] = {}


class Message:
    """The base of a dataclass that can travel. Its fields hold numbers, strings, lists and other messages, but no dictionaries."""

    def __init_subclass__(cls) -> None:
        _TYPES[cls.__name__] = cls


def _fields_of(message: Message) -> dict[str, Any]:
    return {"type": type(message).__name__, **vars(message)}


def _message_of(fields: dict[str, Any]) -> Message:
    return _TYPES[fields.pop("type")](**fields)


encode = json.JSONEncoder(default=_fields_of, check_circular=False, separators=(",", ":")).encode
# It raises `KeyError` for an unknown message, and `TypeError` for one with other fields.
decode = json.JSONDecoder(object_hook=_message_of).decode
