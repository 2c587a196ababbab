"""Tools for operators: backup, copy, import, integrity check and health probes."""
