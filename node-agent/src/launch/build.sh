# Builds a job's environment in $BERTH_SETUP_DIR/env.
#
# $1 is the package manager or empty, $2 its file, $3 the user's script, and $4 is not empty in an image.
# The file `resolution` has lines of `pip NAME==VERSION` and `conda NAME==VERSION`. The first node writes it, and the others get it.
set -e
exec 2>&1
manager=$1 file=$2 script=$3 in_image=$4
root=$BERTH_SETUP_DIR
prefix=$root/env
python=$prefix/bin/python

export PATH="$PATH:$HOME/.local/bin" PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1 UV_PROJECT_ENVIRONMENT="$prefix"
unset VIRTUAL_ENV CONDA_PREFIX
if [ ! -w "$HOME" ]; then
    export HOME="$root/home"
    mkdir "$HOME"
fi

has() { command -v "$1" > /dev/null; }

missing() {
    if [ -n "$in_image" ]; then
        echo "berth: the image lacks $1"
        exit 127
    fi
    echo "berth: this node lacks $1: install it, or set env.PATH"
    # EX_UNAVAILABLE: another node may have it.
    exit 69
}

pins() { [ ! -f "$root/resolution" ] || sed -n "s/^$1 //p" "$root/resolution"; }

# The node's pip is preferred, since uv reads no pip.conf and searches several indexes differently.
make_virtualenv() {
    if [ -z "$in_image" ] && [ -f .python-version ] && has uv; then
        uv venv --no-project "$prefix"
        "$python" -m ensurepip --default-pip > /dev/null 2>&1 || true
    elif has python3 && python3 -m venv ${in_image:+--system-site-packages} "$prefix" > /dev/null 2>&1; then
        "$python" --version
    elif has python3 && python3 -m pip --version > /dev/null 2>&1 && [ -n "$in_image" ]; then
        # Debian's Python lacks ensurepip, but the image's pip is visible in the virtualenv.
        python3 -m venv --clear --without-pip --system-site-packages "$prefix"
    else
        rm -rf "$prefix"
        if has uv; then uv venv --no-project ${in_image:+--system-site-packages} "$prefix"; fi
    fi
    if [ -n "$in_image" ] && [ -x "$python" ] && has python3; then inherit_virtualenv; fi
}

# Many images keep their packages in a virtualenv, which --system-site-packages skips.
inherit_virtualenv() {
    python3 - "$prefix" << 'END'
import pathlib, sys, sysconfig
if sys.prefix != sys.base_prefix:
    for site in pathlib.Path(sys.argv[1]).glob("lib/python%d.%d*/site-packages" % sys.version_info[:2]):
        (site / "zz-image.pth").write_text("import site; site.addsitedir(%r)\n" % sysconfig.get_path("purelib"))
END
}

run_pip() {
    if "$python" -m pip --version > /dev/null 2>&1; then
        "$python" -m pip "$@"
    else
        uv pip "$@" --python "$python"
    fi
}

# Lists the packages that pip or uv has installed from an index.
pip_versions() {
    for package in "$prefix"/lib/python*/site-packages/*.dist-info; do
        if grep -qsxE 'pip|uv' "$package/INSTALLER" && [ ! -f "$package/direct_url.json" ]; then
            basename "$package" .dist-info
        fi
    done | sed 's/\(.*\)-/pip \1==/' | sort -u
}

install_uv() {
    has uv || missing uv
    cd "${file%/*}"
    editable=$(awk -F'"' '/^name = /{name=$2} /^source = [{] editable/{print "--no-install-package=" name}' uv.lock)
    uv sync --locked $editable
    # Only the outline of an editable package is here, which not every build backend accepts.
    if [ -n "$editable" ] && ! uv sync --locked; then
        echo "berth: your own packages can be imported, but lack their commands and metadata; add their files to setup.inputs"
    fi
}

install_pip() {
    make_virtualenv
    [ -x "$python" ] || missing "python3 with its venv module, and uv"
    pip_versions > "$root/seeded"
    run_pip install -r "$file" -c "$root/constraints.txt"
    # Hashes fix all versions, and pip would want them for the constraints too.
    if ! grep -q -e --hash= "$file"; then
        pip_versions | grep -vxFf "$root/seeded" > "$root/resolved" || true
    fi
}

install_conda() {
    conda=$(command -v micromamba || command -v mamba || command -v conda) || missing "micromamba, mamba and conda"
    cd "${file%/*}"
    if [ -s "$root/resolution" ]; then
        { echo pinned_packages:; pins conda | sed 's/^/- /'; } > "$root/pins.yml"
        export CONDARC="$root/pins.yml"
    fi
    PIP_CONSTRAINT="$root/constraints.txt" "$conda" env create --yes --prefix "$prefix" --file "$file"
    { ls "$prefix/conda-meta" | sed -n 's/\(.*\)-\(.*\)-.*\.json$/conda \1==\2/p'; pip_versions; } > "$root/resolved"
}

pins pip > "$root/constraints.txt"
: > "$root/resolved"
if [ -n "$manager" ]; then ("install_$manager"); else make_virtualenv; fi
[ -f "$root/resolution" ] || mv "$root/resolved" "$root/resolution"
mkdir -p "$prefix/bin"

# Each task imports editable packages from its own sources. The name sorts before those of their outlines.
for site in "$prefix"/lib/python*/site-packages; do
    if [ -d "$site" ]; then
        echo 'import os, sys; sys.path += [p for p in os.environ.get("BERTH_SETUP_SOURCES", "").split(":") if p and p not in sys.path]' > "$site/0-berth.pth"
    fi
done

[ -n "$script" ] || exit 0
if [ "$manager" = conda ]; then export CONDA_PREFIX="$prefix"; else export VIRTUAL_ENV="$prefix"; fi
# Another pip would install outside the environment.
[ -x "$prefix/bin/pip" ] || export PIP_PYTHON="$python"
export PATH="$prefix/bin:$PATH"
if has bash; then exec bash -eo pipefail -c "$script"; fi
exec sh -ec "$script"
