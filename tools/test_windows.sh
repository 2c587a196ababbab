#!/bin/sh
# Runs tests on conda-forge's Windows Python in Debian's Wine, and first puts both into .cache/.
# Needs Debian on x86-64 and micromamba, but no root. Arguments go to pytest, instead of the sample.
#
# Wine differs from Windows in ways that the tests meet:
# - It refuses Ctrl-Break, so the tests kill the worker and the broker.
# - It creates no symbolic links, and shows Linux's /proc. Files, locks and sockets are Linux's.
# - A client that closes its socket as a large response begins does not reset the connection. That
#   response's messages return to their queue only after the stall timeout of 60 seconds.
set -eu
cd "$(dirname "$0")/.."
version=3.13
wine=$PWD/.cache/wine/usr
libraries=$wine/lib/x86_64-linux-gnu
home=$PWD/.cache/windows-python$version
packages=$home/python/Lib/site-packages

unpack_wine() {
    sh tools/get_programs.sh wine
    # Debian's script looks for an installed server.
    ln -sf wineserver64 "$wine/lib/wine/wineserver"
    # Wine loads zlib only with this mark in its header, which Debian adds during the installation.
    zlib=$wine/x86_64-w64-mingw32/lib/zlib1.dll
    [ -f "$zlib" ] || zlib=/usr/x86_64-w64-mingw32/lib/zlib1.dll
    { head -c 64 "$zlib"; printf 'Wine builtin DLL'; head -c 16 /dev/zero; tail -c +97 "$zlib"; } \
        > "$libraries/wine/x86_64-windows/zlib1.dll"
}

from_conda_forge() { # FOLDER, and micromamba's further arguments
    folder=$home/$1
    shift
    micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "$folder" "$@"
}

if [ -x /usr/lib/wine/wine64 ]; then
    wine=/usr
elif [ ! -f "$libraries/wine/x86_64-windows/zlib1.dll" ]; then
    unpack_wine
fi
export WINEPREFIX="$home/prefix" WINELOADER="$wine/lib/wine/wine64" WINEDEBUG=-all
# No downloads, desktop entries or debugger. Wine's WMI crashes Python's `platform` module.
export WINEDLLOVERRIDES='mscoree,mshtml,winemenubuilder.exe,winedbg.exe,wbemprox='
unset PYTHONDONTWRITEBYTECODE

in_wine() { # Windows Python starts only if its standard streams are pipes.
    rm -f "$home/passed"
    : | { LD_LIBRARY_PATH=$libraries "$WINELOADER" "$@" 2>&1 && touch "$home/passed"; } | cat
    [ -f "$home/passed" ]
}

if ! cmp -s pyproject.toml "$home/pyproject.toml"; then
    command -v micromamba > /dev/null || { echo "put micromamba on PATH" >&2; exit 1; }
    [ -f "$home/python/python.exe" ] || from_conda_forge python --platform win-64 "python=$version"
    # Unlike pip, uv can choose dependencies for another system.
    [ -x "$home/uv/bin/uv" ] || from_conda_forge uv uv
    "$home/uv/bin/uv" pip install --quiet --python "$(sh tools/find_python.sh)" --target "$packages" \
        --python-platform windows --python-version $version --only-binary :all: \
        --requirements pyproject.toml --extra broker --extra postgres \
        hypothesis pydantic pytest pytest-timeout sqlalchemy trustme
    echo ../../../../../src > "$packages/mqlite.pth"
    in_wine winecfg -v win10 # Wine claims to be Windows 7, which this Python does not support.
    cp pyproject.toml "$home/"
fi

pytest() {
    in_wine "$home/python/python.exe" -u -m pytest -q -p no:cacheprovider "$@"
}

if [ $# -gt 0 ]; then
    pytest "$@"
    exit
fi
pytest tests/test_platforms.py # includes the README's programs, workers and the broker
# One test needs a connection reset; see Wine's gaps in docs/platforms.md.
pytest -m 'not slow or landing' -k 'not drops_the_response and not postgres' \
    tests/broker/test_polls.py tests/client/test_retries.py tests/contract/test_lifecycle.py \
    tests/stores/sqlite/test_maintenance.py tests/tasks/test_retries.py
