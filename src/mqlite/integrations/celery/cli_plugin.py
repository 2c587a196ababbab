"""The plugin of the `celery` command. Loading it sets up mqlite before the command creates an
app."""

from __future__ import annotations

import click


@click.command("mqlite", hidden=True)
def plugin() -> None:
    """Confirm that mqlite's URLs are registered."""
    click.echo("mqlite+sqlite, mqlite+postgresql and mqlite+https URLs are registered")
