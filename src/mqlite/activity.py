"""A released import path. The definitions are in `mqlite.types`."""

from mqlite.types.activity import *  # noqa: F403
