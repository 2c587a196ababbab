#!/bin/sh
# Print the path of a Python version, such as 3.15: the system's, one from PATH, or else one that
# micromamba installs into .cache/.
set -eu
version=$1
cache=$(dirname "$0")/../.cache
mkdir -p "$cache"
prefix=$(cd "$cache" && pwd -P)/python$version # The cache may be a link, and outlive this clone.
# A distribution optimizes its build, and pyenv by default does not. uWSGI needs the headers.
if [ -f "/usr/include/python$version/Python.h" ] && "/usr/bin/python$version" -c 'import ensurepip' 2>/dev/null; then
    echo "/usr/bin/python$version"
    exit
fi
if "python$version" -c 'import ensurepip' 2>/dev/null; then
    command -v "python$version"
    exit
fi
if [ ! -x "$prefix/bin/python" ]; then
    if ! command -v micromamba >/dev/null; then
        echo "put python$version or micromamba on PATH" >&2
        exit 1
    fi
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "python=$version" >&2
fi
echo "$prefix/bin/python"
