# The hooks call make, so they use the same tools and versions as `make check`.
repos:
  - repo: local
    hooks:
      - id: check-python
        name: formatting, lint and import rules
        entry: make --silent check-python
        language: system
        files: \.(py|md|toml|lock)$
        pass_filenames: false
      - id: check-types
        name: types
        entry: make --silent check-types
        language: system
        files: ^(src/.*\.py|pyproject\.toml|requirements-dev\.lock)$
        pass_filenames: false
      - id: check-console
        name: the console's JavaScript
        entry: make --silent check-console
        language: system
        files: ^(src/.*\.js|biome\.json|tools/package\.json)$
        pass_filenames: false
