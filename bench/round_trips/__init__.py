"""How many round trips ordinary operations need when the database is distant."""
