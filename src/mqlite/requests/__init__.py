"""What can be asked of a queue: every operation once.

An operation is a struct, which is also what travels to a broker, and a function with the
signature, the words and the checks that callers see. The methods of all handles are made of
these functions (`mqlite.requests.base`); how a queue answers is said elsewhere.
"""
