#!/bin/sh
# Applies the benchmark settings at every boot. Settings that the board does not support are skipped.
set -u
. /etc/default/harness-measuring

# Disable CPU frequency scaling.
for governor in /sys/devices/system/cpu/cpu*/cpufreq/scaling_governor; do
    [ -w "$governor" ] && echo performance >"$governor"
done

# Disable Wi-Fi power saving.
[ -d "/sys/class/net/$HARNESS_INTERFACE/wireless" ] && iw dev "$HARNESS_INTERFACE" set power_save off

# Disable offloads, so that captured packets match those on the wire.
ethtool -K "$HARNESS_INTERFACE" tso off gso off gro off
# QUIC's UDP segments would still pass merged, where the driver takes them.
ip link set dev "$HARNESS_INTERFACE" gso_max_segs 1
exit 0
