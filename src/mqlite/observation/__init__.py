"""The metrics of an open database.

An `Observation` is a snapshot of them. `schema` defines it, `decoding` parses it, and the other
modules collect its data.
"""
