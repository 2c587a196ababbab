"""The configuration file that `--config` names."""
