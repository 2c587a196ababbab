"""A port of the parts of Go's `time` package that filter expressions can use.

The expression language comes from the Go library expr-lang, so its times, durations and zones must
behave like Go's. Python's `datetime` does not: it lacks nanoseconds, and ends at the year 9999.

A *layout* is Go's kind of date format. It shows how the reference time, Mon Jan 2 15:04:05 2006
-0700, would be written. So in the layout "2006-01-02", the *tokens* `2006`, `01` and `02` stand for
the year, month and day, and the hyphens are literal text.
"""
