"""An open queue's metrics.

An `Observation` is a snapshot of them, which is the same for every kind of caller. `schema` defines
it, `decoding` parses it, and the meter classes in the other modules collect its data.
"""
