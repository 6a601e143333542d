#!/usr/bin/env bash
# PySyncObj 0.3.17: a journal without a dump file keeps nothing beyond the first compaction.
#
# Expected: `journalFile` keeps the Raft log on disk, so a restarted cluster has every acknowledged write; `fullDumpFile` only
# speeds up the start.
# Observed: a compaction (by default after 5,000 entries or 300 seconds) drops the journal's entries even though no dump was
# written. The restarted node raises no error and elects itself, but has lost all 300 increments of a counter and never becomes ready.
# Workaround: always set `fullDumpFile` together with `journalFile`. The same script then recovers all 300.
#
# The compaction is set to 100 entries here, so that it comes within seconds. One node on loopback. Needs Python 3 with venv and pip.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" --quiet install 'pysyncobj==0.3.17'

cat >"$dir/counter.py" <<'PYTHON'
import socket, sys, time
from pysyncobj import SyncObj, SyncObjConf, replicated_sync

class Counter(SyncObj):
    def __init__(self, address, conf):
        super().__init__(address, [], conf)
        self.value = 0

    @replicated_sync
    def add(self):
        self.value += 1

def wait(what, condition):
    until = time.monotonic() + 30
    while not condition():
        if time.monotonic() > until:
            sys.exit(f"waited 30 s for {what}")
        time.sleep(0.01)

folder, order, dump = sys.argv[1], sys.argv[2], sys.argv[3] == "dump"
with socket.socket() as free:
    free.bind(("127.0.0.1", 0))
    address = "127.0.0.1:%d" % free.getsockname()[1]
conf = SyncObjConf(journalFile=f"{folder}/journal", fullDumpFile=f"{folder}/dump" if dump else None,
                   logCompactionMinEntries=100)
counter = Counter(address, conf)
wait("a leader", lambda: counter.getStatus()["leader"] is not None)
if order == "write":
    wait("the node to be ready", counter.isReady)
    for _ in range(300):
        counter.add()
    # The node compacts in a background thread. It has finished once the log is shorter than the number of writes.
    wait("a compaction", lambda: counter.getStatus()["log_len"] < 150)
else:
    # The journal is applied within milliseconds, so ten seconds are enough to show that the entries are lost.
    until = time.monotonic() + 10
    while not counter.isReady() and time.monotonic() < until:
        time.sleep(0.01)
print(counter.value)
counter.destroy()
PYTHON

for kept in journal dump; do
    mkdir "$dir/$kept"
    written=$("$dir/venv/bin/python" "$dir/counter.py" "$dir/$kept" write "$kept")
    found=$("$dir/venv/bin/python" "$dir/counter.py" "$dir/$kept" read "$kept")
    echo "pysyncobj 0.3.17, kept on disk: $kept; written $written, after a restart $found"
    case $kept in
        journal) [ "$written" = 300 ] && [ "$found" = 0 ] ;;
        dump) [ "$written" = 300 ] && [ "$found" = 300 ] ;;
    esac || { echo "the behaviour has changed"; exit 1; }
done
