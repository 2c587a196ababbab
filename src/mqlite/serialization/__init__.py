"""Converts users' values to JSON and back.

A task's arguments, results, steps, checkpoints and signals pass through `value_codec.py`. It stores
plain JSON, and next to it *type notes*, which say what the JSON does not; see `type_notes.py`.

- A class *has fields* if it is a dataclass, an attrs class, a msgspec struct or a pydantic model.
- A *place* is a part of an annotation. It is *open* if it allows any type; see `shapes.py`.
- A *member* is a member of an enum. It is *numbered* if its value is an integer.
"""
