#!/usr/bin/env bash
# Builds the network of docs/CONSORTIUM.md. trial.py runs this in its own namespaces, and carries packets from each siteN to its wanN.
#
#   host1..3 -- cloud (forwards the public addresses) ~~ router1 (NAT) -- clinic
#                                                     ~~ router2 (forwards nothing, runs the proxy) -- hospital
set -euo pipefail
mount -t tmpfs none /run
# The default of a stock kernel, whatever this machine has.
congestion=${TCP_CONGESTION:-cubic}

for machine in cloud host{1,2,3} router{1,2} clinic hospital; do
    ip netns add "$machine"
    ip -n "$machine" link set lo up
done

# Usage: configure MACHINE DEVICE ADDRESS
configure() {
    ip -n "$1" address add "$3" dev "$2"
    ip -n "$1" link set "$2" up
}

ip -n cloud link add private type bridge
configure cloud private 10.0.0.254/24
for n in 1 2 3; do
    ip -n "host$n" link add eth0 type veth peer "host$n" netns cloud
    ip -n cloud link set "host$n" master private up
    configure "host$n" eth0 "10.0.0.$n/24"
    ip -n "host$n" route add default via 10.0.0.254 congctl "$congestion"
    ip netns exec cloud nft -f - <<END
table ip nat {
    chain public {
        type nat hook prerouting priority -100
        ip daddr 203.0.113.$n udp dport 8080 dnat to 10.0.0.$n
        ip daddr 203.0.113.$n tcp dport 443 dnat to 10.0.0.$n
    }
}
END
done

sites=([1]=clinic [2]=hospital)
for n in 1 2; do
    ip link set "site$n" netns cloud
    ip link set "wan$n" netns "router$n"
    configure cloud "site$n" "198.18.$n.1/24"
    configure "router$n" "wan$n" "198.18.$n.2/24"
    ip -n "router$n" route add 203.0.113.0/24 via "198.18.$n.1" congctl "$congestion"

    ip -n "${sites[n]}" link add eth0 type veth peer lan netns "router$n"
    configure "router$n" lan "192.168.$n.1/24"
    configure "${sites[n]}" eth0 "192.168.$n.2/24"
    ip -n "${sites[n]}" route add default via "192.168.$n.1" congctl "$congestion"
    tc -n cloud qdisc add dev "site$n" root tbf rate 20mbit burst 32kb latency 50ms
done

ip netns exec cloud sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward'
ip netns exec router1 sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward'
ip netns exec router2 sh -c 'echo 0 > /proc/sys/net/ipv4/ip_forward'
ip netns exec router1 nft 'table ip nat { chain out { type nat hook postrouting priority 100; oifname wan1 masquerade; }; }'
