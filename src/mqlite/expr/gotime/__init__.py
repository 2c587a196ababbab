"""A port of the parts of Go's `time` package that filter expressions can use.

The expression language comes from the Go library expr-lang, so its times, durations and zones must
behave like Go's. Python's `datetime` does not: it lacks nanoseconds, and ends at the year 9999.
"""
