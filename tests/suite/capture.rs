//! Tests packet captures by sending known traffic over a virtual Ethernet link between two network
//! namespaces. The expected counts and sizes are computed by hand. Needs root.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use controller::place::netns::network::{NODE_INTERFACE, Network};
use node::capture::sniff::Sniffer;
use node::capture::{Capture, Count, Direction, Interval, Settings, interfaces};
use node::offload;
use pnet_datalink::{Channel, NetworkInterface};
use replication::NodeId;
use schema::link::Link;
use schema::plan::{Member, Plan};

use crate::netns::{TIMEOUT, await_some, need_root};

/// Creates the network namespaces of two nodes, and waits until the link between them works. Packets sent
/// earlier could be dropped, because the link is not up or addresses are not resolved yet.
fn pair() -> (Network, Vec<Member>) {
    need_root();
    let members = Plan::members_in("10.9.9.0".parse().unwrap(), 2);
    let network = Network::build(&members, &Link::default(), 1, false).unwrap();
    let [sender, receiver] =
        [0, 1].map(|at| inside(&network, at as u64 + 1, || UdpSocket::bind((members[at].ip, 9))));
    receiver.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    await_some("a first packet", || {
        sender.send_to(&[7], (members[1].ip, 9)).unwrap();
        receiver.recv(&mut [0]).ok()
    });
    (network, members)
}

fn inside<T: Send>(network: &Network, node: u64, work: impl FnOnce() -> io::Result<T> + Send) -> T {
    network.namespace(NodeId(node)).unwrap().run(work).unwrap()
}

/// Captures packets at node 1 while `work` runs. Returns the packet counts and the capture's last report.
fn counted(settings: &Settings, work: impl FnOnce(&Network, &[Member])) -> (Vec<Count>, Interval) {
    let (network, members) = pair();
    let (tell, told) = mpsc::channel();
    let capture = inside(&network, 1, || {
        // Start the capture inside node 1's network namespace, which the capture thread inherits.
        Capture::start(settings, move |interval| drop(tell.send(interval))).map_err(io::Error::other)
    });
    work(&network, &members);
    capture.finish();
    let intervals: Vec<Interval> = told.iter().collect();
    let last = intervals.last().unwrap().clone();
    assert!(last.last && last.exact && last.failure.is_none(), "{last:?}");
    assert_eq!(intervals.iter().map(|interval| interval.dropped_packets).sum::<u64>(), 0);
    (intervals.into_iter().flat_map(|interval| interval.counts).collect(), last)
}

/// Returns the size of the next datagram. Retries after a signal, because this process installs a handler in
/// `signals_do_not_disturb_a_capture`.
fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> usize {
    loop {
        match socket.recv(buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            received => return received.unwrap(),
        }
    }
}

/// Sends twenty datagrams of `size` bytes from node 1 to port 8080 of node 2, one after the other.
fn send(network: &Network, [from, to]: [IpAddr; 2], size: usize) {
    let receiver = inside(network, 2, || UdpSocket::bind((to, 8080)));
    receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
    let sender = inside(network, 1, || UdpSocket::bind((from, 40_000)));
    let mut buffer = vec![0; 70_000];
    for _ in 0..20 {
        sender.send_to(&vec![7; size], (to, 8080)).unwrap();
        assert_eq!(receive(&receiver, &mut buffer), size);
    }
}

/// Gives each of two nodes an IPv6 address.
fn addresses_v6(network: &Network) -> [IpAddr; 2] {
    [1, 2].map(|node| {
        let address = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, node);
        inside(network, node.into(), || {
            let words = format!("-6 address add {address}/64 dev {NODE_INTERFACE} nodad");
            assert!(Command::new("ip").args(words.split(' ')).status()?.success());
            Ok(())
        });
        address.into()
    })
}

fn sum(counts: &[Count], direction: Direction, of_port: impl Fn(u16) -> bool) -> (u64, u64) {
    let counts = counts.iter().filter(|count| count.direction == direction && of_port(count.port));
    counts.fold((0, 0), |sum, count| (sum.0 + count.packets, sum.1 + count.bytes))
}

fn everything() -> Settings {
    Settings::everything(NODE_INTERFACE, &[8080, 5000])
}

fn only_ports() -> Settings {
    Settings { others: false, ..everything() }
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_flow_over_ipv4_is_counted_exactly_fragmented_or_not() {
    // A UDP payload of up to 1472 bytes fits in one IPv4 packet of 1500 bytes. A larger datagram is split
    // into fragments, each with a 20-byte IP header and up to 1480 bytes of the datagram.
    for (size, packets, headers) in
        [(1, 1, 28), (1472, 1, 28), (1473, 2, 48), (8000, 6, 128), (65_000, 44, 888)]
    {
        for settings in [everything(), only_ports()] {
            let (counts, last) = counted(&settings, |network, members| {
                send(network, [members[0].ip.into(), members[1].ip.into()], size);
            });
            let flow = sum(&counts, Direction::Egress, |port| port == 8080);
            assert_eq!(flow, (20 * packets, 20 * (size as u64 + headers)), "datagrams of {size} B");
            let all = sum(&counts, Direction::Egress, |_| true);
            let interface = (last.interface.sent_packets, last.interface.sent_bytes);
            assert!(all == interface || !settings.others, "datagrams of {size} B: {all:?} {interface:?}");
        }
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_flow_over_ipv6_is_counted_exactly_fragmented_or_not() {
    // A UDP payload of up to 1452 bytes fits in one IPv6 packet of 1500 bytes. A larger datagram is split
    // into fragments, each with 40 + 8 bytes of IP headers and up to 1448 bytes of the datagram, whose first
    // 8 bytes are the UDP header.
    for (size, packets, headers) in
        [(1, 1, 48), (1452, 1, 48), (1453, 2, 104), (8000, 6, 296), (65_000, 45, 2168)]
    {
        for settings in [everything(), only_ports()] {
            let (counts, last) = counted(&settings, |network, _| send(network, addresses_v6(network), size));
            let flow = sum(&counts, Direction::Egress, |port| port == 8080);
            assert_eq!(flow, (20 * packets, 20 * (size as u64 + headers)), "datagrams of {size} B");
            let all = sum(&counts, Direction::Egress, |_| true);
            let interface = (last.interface.sent_packets, last.interface.sent_bytes);
            assert!(all == interface || !settings.others, "datagrams of {size} B: {all:?} {interface:?}");
        }
    }
}

/// Builds an IPv4 packet from 10.9.9.9 with `options` words of options and the given length, fragment field
/// and ports.
fn ipv4(options: u8, length: u16, (id, fragment): (u16, u16), protocol: u8, ports: [u16; 2]) -> Vec<u8> {
    let mut packet = vec![0x45 + options, 0];
    for word in [length, id, fragment] {
        packet.extend(word.to_be_bytes());
    }
    packet.extend([64, protocol, 0, 0, 10, 9, 9, 9, 10, 9, 9, 8]);
    packet.resize(packet.len() + 4 * usize::from(options), 1);
    packet.extend(ports.map(u16::to_be_bytes).concat());
    packet.resize(usize::from(length), 0);
    packet
}

/// Builds an IPv6 packet with `extensions` followed by `ports`, padded to `payload` bytes after the header.
fn ipv6(next: u8, extensions: &[u8], payload: u16, ports: [u16; 2]) -> Vec<u8> {
    let mut packet = vec![0x60, 0, 0, 0];
    packet.extend(payload.to_be_bytes());
    packet.extend([next, 64]);
    packet.extend([0xfd; 32]);
    packet.extend(extensions);
    packet.extend(ports.map(u16::to_be_bytes).concat());
    packet.resize(40 + usize::from(payload), 0);
    packet
}

/// Sends frames with these payloads out of node 1's interface.
fn send_raw(network: &Network, packets: &[([u8; 2], Vec<u8>)]) {
    inside(network, 1, || {
        let all = pnet_datalink::interfaces();
        let interface = all.into_iter().find(|interface| interface.name == NODE_INTERFACE).unwrap();
        let own = interface.mac.unwrap().octets();
        let Channel::Ethernet(mut sender, _) = pnet_datalink::channel(&interface, Default::default())? else {
            panic!("no Ethernet");
        };
        for (ethertype, packet) in packets {
            let mut frame = [&[2, 0, 0, 0, 0, 9][..], &own, ethertype, packet].concat();
            // Pad to the minimum Ethernet frame size; the padding must not be counted.
            frame.resize(frame.len().max(60), 0);
            sender.send_to(&frame, None).unwrap()?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root and iproute2"]
fn crafted_packets_are_counted_by_their_headers() {
    const V4: [u8; 2] = [0x08, 0x00];
    const V6: [u8; 2] = [0x86, 0xdd];
    const ARP: [u8; 2] = [0x08, 0x06];
    let first_of = |id| [&[17, 0, 0, 1, 0, 0, 0, id][..]].concat();
    let last_of = |id| [&[17, 0, 3, 0x80, 0, 0, 0, id][..]].concat();
    let long_option = [&[17, 24][..], &[0; 198]].concat();
    let packets = [
        (V4, ipv4(0, 29, (1, 0), 17, [40_000, 8080])),
        // A packet with the longest possible IP options, whose source port is a counted port.
        (V4, ipv4(10, 100, (2, 0), 6, [5000, 40_000])),
        // Two datagrams with interleaved fragments.
        (V4, ipv4(0, 1500, (3, 0x2000), 17, [40_000, 8080])),
        (V4, ipv4(0, 1500, (4, 0x2000), 17, [40_000, 5000])),
        (V4, ipv4(0, 60, (3, 185), 17, [5000, 5000])),
        (V4, ipv4(0, 70, (4, 185), 17, [8080, 8080])),
        // Hop-by-hop and destination options of 8 bytes each.
        (V6, ipv6(0, &[60, 0, 1, 4, 0, 0, 0, 0, 17, 0, 1, 4, 0, 0, 0, 0], 24, [40_000, 5000])),
        (V6, ipv6(44, &first_of(7), 1000, [40_000, 8080])),
        (V6, ipv6(44, &first_of(8), 900, [40_000, 5000])),
        (V6, ipv6(44, &last_of(7), 100, [5000, 5000])),
        (V6, ipv6(44, &last_of(8), 200, [8080, 8080])),
        // The ports lie beyond the captured part of this packet.
        (V6, ipv6(0, &long_option, 208, [40_000, 8080])),
        (ARP, vec![0; 46]),
    ];
    let (counts, last) = counted(&everything(), |network, _| send_raw(network, &packets));
    let of = |counts: &[Count], port| sum(counts, Direction::Egress, |other| other == port);
    let learning = (5, 29 + 1500 + 60 + 1040 + 140);
    let replication = (6, 100 + 1500 + 70 + 64 + 940 + 240);
    assert_eq!((of(&counts, 8080), of(&counts, 5000)), (learning, replication));
    let all = sum(&counts, Direction::Egress, |_| true);
    // The interface's counter is 17 bytes higher than the capture's, because it includes the padding that
    // extends the first packet to 46 bytes.
    assert_eq!((all.0, all.1 + 17), (last.interface.sent_packets, last.interface.sent_bytes));
    assert!(all.1 >= learning.1 + replication.1 + 248 + 46, "the two of no port are in {counts:?}");

    let (counts, _) = counted(&only_ports(), |network, _| send_raw(network, &packets));
    assert_eq!((of(&counts, 8080), of(&counts, 5000)), (learning, replication), "by the kernel's filter");
    assert!(counts.iter().all(|count| count.port != 0), "{counts:?}");
}

/// Creates the tunnel interface `tun0` with the address 10.8.0.1. Returns the file from which the packets
/// sent into the tunnel can be read.
fn tunnel() -> io::Result<File> {
    let far = File::options().read(true).write(true).open("/dev/net/tun")?;
    // SAFETY: all zeroes is a valid ifreq, and the name written below stays NUL-terminated.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(*b"tun0") {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: the request outlives the call.
    if unsafe { libc::ioctl(far.as_raw_fd(), libc::TUNSETIFF as _, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    // Set an MTU below 1280 to disable IPv6. Otherwise the kernel would send IPv6 packets that disturb the
    // counts.
    for words in ["link set tun0 mtu 1200 up", "address add 10.8.0.1/24 dev tun0 label tun0:1"] {
        assert!(Command::new("ip").args(words.split(' ')).status()?.success(), "{words}");
    }
    Ok(far)
}

#[test]
#[ignore = "needs root and iproute2"]
fn tunnel_packets_without_an_ethernet_header_are_counted() {
    for others in [true, false] {
        // Use a new namespace each time. The last tunnel may still exist, if another test has forked while it
        // was open and the child has not called exec yet.
        let (network, _) = pair();
        let (counts, interface) = inside(&network, 1, || {
            let mut far = tunnel()?;
            // The interface must be found by its IP address, even though the address has a label (`tun0:1`)
            // that differs from the interface's name.
            let has = |interface: &NetworkInterface| {
                interface.ips.iter().any(|ip| ip.ip().to_string() == "10.8.0.1")
            };
            let name = interfaces().into_iter().find(has).unwrap().name;
            let settings = Settings { others, ..Settings::everything(&name, &[8080]) };
            let mut sniffer = Sniffer::open(&settings).map_err(io::Error::other)?;
            let near = UdpSocket::bind(("10.8.0.1", 40_000))?;
            for _ in 0..20 {
                near.send_to(&[7; 72], ("10.8.0.2", 8080))?;
                // The interface counts a packet only once it is read from the tunnel.
                assert_eq!(far.read(&mut [0; 1500])?, 100);
            }
            far.write_all(&ipv4(0, 60, (1, 0), 17, [8080, 40_000]))?;
            let mut counts = Vec::new();
            let interface = await_some("21 packets", || {
                while sniffer.step().unwrap() {}
                let interval = sniffer.take();
                counts.extend(interval.counts);
                let packets: u64 = counts.iter().map(|count| count.packets).sum();
                (packets >= 21).then_some(interval.interface)
            });
            Ok((counts, interface))
        });
        assert_eq!(sum(&counts, Direction::Egress, |port| port == 8080), (20, 2000));
        assert_eq!(sum(&counts, Direction::Ingress, |port| port == 8080), (1, 60));
        assert_eq!((interface.sent_packets, interface.sent_bytes), (20, 2000));
        assert_eq!((interface.received_packets, interface.received_bytes), (1, 60));
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn tcp_on_a_port_is_counted_too() {
    let (counts, last) = counted(&everything(), |network, members| {
        let listener = inside(network, 2, || TcpListener::bind((members[1].ip, 5000)));
        let mut near = inside(network, 1, || TcpStream::connect((members[1].ip, 5000)));
        let (mut far, _) = listener.accept().unwrap();
        near.write_all(&[7; 100_000]).unwrap();
        far.read_exact(&mut [0; 100_000]).unwrap();
    });
    let (packets, bytes) = sum(&counts, Direction::Egress, |port| port == 5000);
    let others = sum(&counts, Direction::Egress, |port| port != 5000);
    assert_eq!(
        (packets + others.0, bytes + others.1),
        (last.interface.sent_packets, last.interface.sent_bytes)
    );
    // Each packet has 40 to 60 bytes of headers and at most 1500 bytes in total.
    assert!(bytes >= 100_000 + 40 * packets && packets >= 100_000 / 1460, "{packets} packets, {bytes} B");
}

#[test]
#[ignore = "needs root and iproute2"]
fn with_offloads_left_on_a_count_is_marked_inexact() {
    let (network, _) = pair();
    let exact = || {
        inside(&network, 1, || {
            let mut sniffer = Sniffer::open(&everything()).map_err(io::Error::other)?;
            Ok(sniffer.take().exact)
        })
    };
    assert!(exact());
    inside(&network, 1, || offload::switch(NODE_INTERFACE, true));
    assert!(!exact());
}

extern "C" fn nothing(_signal: libc::c_int) {}

#[test]
#[ignore = "needs root and iproute2"]
fn signals_do_not_disturb_a_capture() {
    // SAFETY: the handler does nothing, so it may run at any moment; the action is all zeroes otherwise, which is valid and
    // means that system calls are not restarted.
    let outcome = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = nothing as *const () as libc::sighandler_t;
        libc::sigaction(libc::SIGUSR2, &raw const action, std::ptr::null_mut())
    };
    assert_eq!(outcome, 0);
    let (network, members) = pair();
    let sender = inside(&network, 1, || UdpSocket::bind((members[0].ip, 40_000)));
    let (tell, told) = mpsc::channel();
    let packets = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            inside(&network, 1, || {
                let mut sniffer = Sniffer::open(&everything()).map_err(io::Error::other)?;
                // SAFETY: has no preconditions.
                tell.send(unsafe { libc::pthread_self() }).unwrap();
                let mut packets = 0;
                while packets < 200 {
                    sniffer.step()?;
                    packets += sum(&sniffer.take().counts, Direction::Egress, |port| port == 8080).0;
                }
                Ok(packets)
            })
        });
        let thread = told.recv().unwrap();
        for _ in 0..200 {
            // SAFETY: the thread lives until it has counted the last packet, which is not sent yet.
            unsafe { libc::pthread_kill(thread, libc::SIGUSR2) };
            sender.send_to(&[7], (members[1].ip, 8080)).unwrap();
        }
        reader.join().unwrap()
    });
    assert_eq!(packets, 200);
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_capture_that_is_too_slow_reports_what_it_dropped() {
    let (network, members) = pair();
    let _receiver = inside(&network, 2, || UdpSocket::bind((members[1].ip, 8080)));
    let sender = inside(&network, 1, || UdpSocket::bind((members[0].ip, 40_000)));
    let settings = Settings { buffer_bytes: 4096, ..Settings::everything(NODE_INTERFACE, &[8080]) };
    let (read, dropped) = inside(&network, 1, || {
        let mut sniffer = Sniffer::open(&settings).map_err(io::Error::other)?;
        for _ in 0..500 {
            sender.send_to(&[7; 1000], (members[1].ip, 8080))?;
        }
        while sniffer.step()? {}
        let interval = sniffer.take();
        Ok((sum(&interval.counts, Direction::Egress, |port| port == 8080).0, interval.dropped_packets))
    });
    assert!(dropped > 0 && read + dropped >= 500, "read {read}, dropped {dropped}");
}

#[test]
#[ignore = "needs root and iproute2"]
fn an_interface_that_vanishes_ends_the_capture_with_a_reason() {
    let (network, _) = pair();
    let (tell, told) = mpsc::channel();
    let settings = Settings::everything(NODE_INTERFACE, &[8080]);
    let capture = inside(&network, 1, || {
        Capture::start(&settings, move |interval| drop(tell.send(interval))).map_err(io::Error::other)
    });
    inside(&network, 1, || {
        let status = Command::new("ip").args(["link", "delete", NODE_INTERFACE]).status()?;
        assert!(status.success());
        Ok(())
    });
    await_some("the capture's end", || (!capture.is_running()).then_some(()));
    let last = told.iter().last().unwrap();
    assert!(last.last && last.failure.is_some(), "{last:?}");
}

#[test]
#[ignore = "needs root and iproute2"]
fn offloads_are_off_on_node_interfaces() {
    let (network, _) = pair();
    let state = inside(&network, 1, || offload::state(NODE_INTERFACE));
    assert!(state.iter().all(|(_, on)| !on), "{state:?}");
}

#[test]
#[ignore = "needs root"]
fn each_packet_of_loopback_is_counted_once() {
    need_root();
    let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = receiver.local_addr().unwrap();
    let settings = Settings { others: false, ..Settings::everything("lo", &[address.port()]) };
    let (reports, intervals) = mpsc::channel();
    let capture = Capture::start(&settings, move |interval| drop(reports.send(interval))).unwrap();

    let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
    for _ in 0..10 {
        sender.send_to(&[7; 72], address).unwrap();
        receive(&receiver, &mut [0; 72]);
    }
    capture.finish();

    let counts: Vec<Count> = intervals.iter().flat_map(|interval| interval.counts).collect();
    assert_eq!(sum(&counts, Direction::Egress, |_| true), (10, 1000));
    assert_eq!(sum(&counts, Direction::Ingress, |_| true), (0, 0));
}

#[test]
fn an_unknown_interface_is_refused_with_the_known_ones() {
    let error = Sniffer::open(&Settings::everything("nothere0", &[8080])).unwrap_err().to_string();
    let known = error.strip_prefix("there is no interface nothere0; available interfaces: ");
    assert!(known.is_some_and(|known| known.contains("lo")), "{error}");
}
