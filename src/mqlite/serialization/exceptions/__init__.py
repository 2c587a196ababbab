"""Converts an exception to JSON, and rebuilds it so that its handler behaves as before.

Each argument and attribute becomes a pair of a tag and data. A value that has no tag of its own is
`["unstored", known]`, where `known` has the attributes of a placeholder that reports any other use.
If `known` has the key `_parts`, the value is rebuilt from them instead, if its class is loaded.
"""
