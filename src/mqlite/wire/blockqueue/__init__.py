"""The requests and responses of the `/v1` API. Names and limits are those of BlockQueue v0.3.0.

A client publishes a message to a topic. Each *subscriber*, which the engine calls a subscription,
gets a copy in its own queue, unless a filter rejects it. That copy is a *delivery*. Claiming a
delivery leases it, and yields the *receipt token* that settling it (ack, nack, snooze) needs.
"""
