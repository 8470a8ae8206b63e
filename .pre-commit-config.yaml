# `pre-commit install` turns these on. They use the tools in .venv, so their versions are those of `make test`.
default_install_hook_types: [pre-commit, commit-msg]
default_stages: [pre-commit]
repos:
  - repo: local
    hooks:
      - id: lint
        name: style of Python and proto files
        entry: make lint
        language: system
        pass_filenames: false
        types_or: [python, proto]
      - id: arch
        name: imports between the layers
        entry: make arch
        language: system
        pass_filenames: false
        files: ^(cacheservice/|pyproject\.toml)
      - id: subject
        name: "the subject is `area: what changed`, under 72 characters"
        entry: '\A(?!(?=[^\n]{1,71}$)[a-z0-9/_-]+: \S|Merge |Revert |fixup! )'
        language: pygrep
        args: [--multiline]
        stages: [commit-msg]
