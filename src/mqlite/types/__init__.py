"""The data types that operations take and return. They contain no queue logic.

Field names are those of the wire contract. Times are epoch milliseconds, durations are
milliseconds, and sizes are bytes. A zero or empty value means "none".
"""
