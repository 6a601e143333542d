# What `harness install` runs: installs the servers and client libraries of the real systems in this folder.
#
#   bash install.sh FOLDER DAEMON NAME...
#
# Each goes to FOLDER/NAME, whose bin/ has the servers and a python3 with the client. DAEMON is the path of `checkpoint-store`.
# etcd and nats come from Debian, because conda-forge has only etcd 3.4 and no NATS server.
set -euo pipefail
root=$(realpath -m "$1")
daemon=$2
shift 2
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

fail() {
    echo "error: $*" >&2
    exit 2
}

# Sets the source and the pinned versions of an entrant.
describe() {
    case $1 in
    etcd) from=debian package=etcd-server version=3.5.30 program=etcd
        clients=(etcd3aio==0.3.0 grpcio==1.86.1 protobuf==7.37.1) ;;
    nats) from=debian package=nats-server version=2.15.1 program=nats-server
        clients=(nats-py==2.17.0) ;;
    valkey) from=conda package=valkey-server version=9.1.0 program=valkey-server
        clients=(valkey==6.2.0 libvalkey==4.2.1) ;;
    garage) from=conda package=garage version=2.2.0 program=garage
        clients=(boto3==1.45.8 botocore==1.45.8 PyNaCl==1.6.2) ;;
    pysyncobj) from=pypi package=pysyncobj version=0.3.17
        clients=(cryptography==51.0.1) ;;
    daemon) from=here ;;
    esac
}

keyring=/usr/share/keyrings/debian-archive-keyring.gpg

# Fails unless the entrant $1 can be installed on this machine.
check_requirements() {
    describe "$1"
    # The folder is going to be replaced, so it must be an installation.
    [ -z "$(ls -A "$root/$1" 2>/dev/null)" ] || [ -f "$root/$1/pins" ] || [ -f "$root/$1/installed" ] ||
        fail "$root/$1 was not made by this installer; move it, or set HARNESS_ENTRANTS to another folder"
    case $from in
    debian) [ -f $keyring ] || fail "$1 needs apt and Debian's keys: apt-get install debian-archive-keyring" ;;
    conda)
        command -v micromamba >/dev/null ||
            fail "$1 needs micromamba on the PATH: https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"
        ;;
    here) [ -x "$daemon" ] || fail "checkpoint-store is neither next to this program nor on the PATH; install it first" ;;
    esac
}

# Unpacks a package of Debian 14 (forky), whose Go programs also run on Debian 12. The private source list leaves the system's
# packages alone.
from_debian() {
    local found
    local apt=(apt-get -qq -o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=-
        -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work/cache" -o "APT::Sandbox::User=$(id -un)")
    if [ ! -d "$work/lists" ]; then
        mkdir -p "$work/lists/partial" "$work/cache"
        echo "deb [signed-by=$keyring target=Packages] http://deb.debian.org/debian forky main" >"$work/sources.list"
        "${apt[@]}" update --error-on=any
    fi
    (cd "$work" && "${apt[@]}" download "$package/forky")
    found=$(dpkg-deb --field "$work/$package"_*.deb Version)
    # Until forky is released, its archive keeps only the newest version.
    if [ "${found%-*}" != "$version" ]; then
        echo "warning: Debian no longer has $package $version; installing ${found%-*}" >&2
        version=${found%-*}
    fi
    dpkg-deb --extract "$work/$package"_*.deb "$work/$package"
    cp "$work/$package"/usr/*bin/"$program" "$folder/bin"
}

from_conda() {
    micromamba create --quiet --yes --prefix "$folder/conda" --override-channels --channel conda-forge "$package==$version"
    ln -s "../conda/bin/$program" "$folder/bin"
}

# For a library that has no wheel.
from_pypi() {
    "$folder/bin/pip" install --quiet --disable-pip-version-check --use-pep517 "$package==$version"
}

# A link follows rebuilds and upgrades of the daemon.
install_daemon() {
    mkdir -p "$folder"
    touch "$folder/pins"
    python3 -m venv --without-pip "$folder"
    ln -sf "$daemon" "$folder/bin/checkpoint-store"
    "$folder/bin/checkpoint-store" --version >"$folder/installed"
}

for name; do check_requirements "$name"; done
python3 -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null ||
    fail "the clients need Python 3.11 or newer with venv: apt-get install python3-venv"

for name; do
    describe "$name"
    folder=$root/$name
    pins="${package-}==${version-} ${clients[*]-}"
    if [ "$name" = daemon ]; then
        install_daemon
    elif [ ! -f "$folder/installed" ] || [ "$(cat "$folder/pins")" != "$pins" ] || [ ! -x "$folder/bin/python3" ]; then
        rm -rf "$folder"
        # Marks the folder as ours, in case the installation is interrupted.
        mkdir -p "$folder"
        touch "$folder/pins"
        python3 -m venv "$folder"
        "from_$from"
        "$folder/bin/pip" install --quiet --disable-pip-version-check --only-binary :all: "${clients[@]}"
        echo "$pins" >"$folder/pins"
        echo "$package==$version ${clients[*]}" | sed 's/ /, /g; s/==/ /g' >"$folder/installed.tmp"
        mv "$folder/installed.tmp" "$folder/installed"
    fi
    echo "$name: $(cat "$folder/installed")"
done
printf 'To use them from another folder, set HARNESS_ENTRANTS=%q\n' "$root"
