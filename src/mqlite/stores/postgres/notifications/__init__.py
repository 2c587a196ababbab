"""How the processes of one database wake each other."""
