"""A released import path. The definitions are in `mqlite.types`."""

from mqlite.types.integers import *  # noqa: F403
from mqlite.types.limits import *  # noqa: F403
from mqlite.types.messages import *  # noqa: F403
from mqlite.types.queues import *  # noqa: F403
