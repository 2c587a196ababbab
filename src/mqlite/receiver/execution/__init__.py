"""Calls the application's handlers for the messages that the dispatcher has received.

`LocalExecutor` applies the concurrency limits, and assigns each call to a thread or an asyncio
task. There, `QueueHandler` builds the arguments and calls the handler. `OutcomeResolver` then
decides from the handler's result whether each message is completed, retried or dead-lettered.
"""
