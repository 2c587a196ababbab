"""A channel layer for Django Channels. Needs `mqlite[channels]`.

Channels gives each consumer a *channel*, whose name contains a "!". That channel's messages wait in
a *mailbox*, in the memory of the process that created it. Only that process knows the channel's
groups, so a send is one broadcast, whatever the size of the group. In each process with consumers,
one thread follows the broadcasts and fills the mailboxes.

A *named channel*, such as those of `runworker`, has no "!". It is a queue.

Start reading at `layer.py`.
"""

from mqlite.runtime.links import install_hint

try:
    import channels  # noqa: F401
except ImportError as error:
    raise ImportError(
        f"this needs the channels extra: {install_hint('channels')} ({error})"
    ) from None

from mqlite.integrations.channels.layer import MqliteChannelLayer

__all__ = ["MqliteChannelLayer"]
