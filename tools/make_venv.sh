#!/bin/sh
# Creates a virtual environment with pip in the given directory. Needs no root.
set -eu

venv=${1:?usage: sh tools/make_venv.sh DIRECTORY}
tools=$(cd "$(dirname "$0")" && pwd)
python=$(sh "$tools/find_python.sh")

if "$python" -c 'import ensurepip' 2> /dev/null; then
    exec "$python" -m venv "$venv"
fi

# Debian and Ubuntu ship ensurepip separately, and only root can install it. Any user can download
# the package with pip's wheel, from which pip installs itself.
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
if ! (cd "$scratch" && sh "$tools/get_programs.sh" python3-pip-whl); then
    echo "$python lacks ensurepip: install python3-venv, or set PYTHON to another Python" >&2
    exit 1
fi
wheel=$(echo "$scratch"/.cache/python3-pip-whl/usr/share/python-wheels/pip-*.whl)
"$python" -m venv --without-pip "$venv"
"$venv/bin/python" "$wheel/pip" install --quiet --no-index "$wheel"
