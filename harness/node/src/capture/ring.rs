//! Receives packet headers through shared memory: an AF_PACKET socket with a version 2 receive ring
//! (`Documentation/networking/packet_mmap.rst` in Linux).
//!
//! The kernel copies each packet's header into the next slot of the ring, so reading needs no system call and
//! no packet buffer. The alternative, one receive call per packet as in the pnet crate, cost 4 % of a
//! training round's time on two cores.
//!
//! The socket is opened without a protocol and bound to its interface last, so that no packet arrives before
//! the filter and the ring are set up. It is a SOCK_DGRAM socket, which strips the link-layer header and
//! reports protocol and direction separately.

use std::io;
use std::os::fd::AsRawFd as _;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, Ordering};

use socket2::{Domain, SockFilter, Socket, Type};

use super::Direction;
use super::filter::{HEAD_BYTES, Instruction};
use super::tally::Packet;

/// Size of one slot of the ring. A slot holds one captured packet: the kernel's metadata (`tpacket2_hdr`),
/// the link-layer address and the first bytes of the IP packet.
const SLOT_BYTES: usize = 256;
/// Size of the blocks that the kernel allocates. A multiple of all common page sizes.
const BLOCK_BYTES: usize = 64 * 1024;

/// Offset of the link-layer address within a ring slot. The address follows the kernel's metadata
/// (`tpacket2_hdr`).
const ADDRESS_AT: usize = libc::TPACKET2_HDRLEN - size_of::<libc::sockaddr_ll>();

// Checks at compile time that the captured bytes of a packet fit into a ring slot, even at the largest offset
// at which the kernel (`tpacket_rcv`) places them.
const _: () =
    assert!(libc::TPACKET2_HDRLEN + 2 * libc::TPACKET_ALIGNMENT + HEAD_BYTES as usize <= SLOT_BYTES);

/// A packet socket with a memory-mapped receive ring.
#[derive(Debug)]
pub struct Ring {
    socket: Socket,
    slots: NonNull<u8>,
    slot_count: usize,
    /// Index of the next ring slot to read. The kernel may not have filled that slot yet.
    at: usize,
}

// SAFETY: each `Ring` owns its mapped memory exclusively, and that memory is not tied to a thread.
unsafe impl Send for Ring {}

impl Ring {
    /// Starts collecting the packets that pass `filter` on the interface with index `interface`. The ring has
    /// a size of about `bytes`, but at least 64 KiB. Each packet takes 256 bytes of it.
    ///
    /// # Errors
    /// OS errors, such as [`io::ErrorKind::PermissionDenied`] without CAP_NET_RAW.
    pub fn open(interface: u32, filter: &[Instruction], bytes: usize) -> io::Result<Self> {
        let socket = Socket::new(Domain::PACKET, Type::DGRAM, None)?;
        let steps = filter.iter().map(|step| SockFilter::new(step.code, step.jt, step.jf, step.k));
        socket.attach_filter(&steps.collect::<Vec<_>>())?;
        let blocks = bytes.div_ceil(BLOCK_BYTES).max(1);
        let slot_count = blocks * (BLOCK_BYTES / SLOT_BYTES);
        set_option(&socket, libc::PACKET_VERSION, &(libc::tpacket_versions::TPACKET_V2 as libc::c_int))?;
        let request = libc::tpacket_req {
            tp_block_size: BLOCK_BYTES as libc::c_uint,
            tp_block_nr: blocks as libc::c_uint,
            tp_frame_size: SLOT_BYTES as libc::c_uint,
            tp_frame_nr: slot_count as libc::c_uint,
        };
        set_option(&socket, libc::PACKET_RX_RING, &request)?;
        let slots = map(&socket, blocks * BLOCK_BYTES)?;
        let ring = Self { socket, slots, slot_count, at: 0 };
        ring.bind(interface)?;
        Ok(ring)
    }

    /// Passes the next packet to `count`. Returns false if there is none.
    pub fn next(&mut self, count: impl FnOnce(Packet<'_>)) -> bool {
        // SAFETY: `at` is below `slot_count`, so the slot is within the mapping.
        let slot = unsafe { self.slots.add(self.at * SLOT_BYTES) };
        // SAFETY: the status is the first word of the slot, so it is aligned. Both the kernel and this
        // process access it atomically.
        let status = unsafe { AtomicU32::from_ptr(slot.cast().as_ptr()) };
        if status.load(Ordering::Acquire) & libc::TP_STATUS_USER == 0 {
            return false;
        }

        // SAFETY: the kernel has written a header at the start of the slot, and does not touch the slot until
        // this function hands it back.
        let header = unsafe { slot.cast::<libc::tpacket2_hdr>().read() };
        // SAFETY: the kernel has written a properly aligned link-layer address after the slot's header, and
        // does not touch the slot until this function hands it back.
        let address = unsafe { slot.add(ADDRESS_AT).cast::<libc::sockaddr_ll>().read() };
        let from = usize::from(header.tp_net).min(SLOT_BYTES);
        let length = (header.tp_snaplen as usize).min(SLOT_BYTES - from);
        // SAFETY: the two lines above limit the offset and the length to the bounds of the slot.
        let head = unsafe { std::slice::from_raw_parts(slot.add(from).as_ptr(), length) };

        let leaves = address.sll_pkttype == libc::PACKET_OUTGOING;
        count(Packet {
            direction: if leaves { Direction::Egress } else { Direction::Ingress },
            protocol: u16::from_be(address.sll_protocol),
            head,
            length_bytes: header.tp_len.into(),
        });

        status.store(libc::TP_STATUS_KERNEL, Ordering::Release);
        self.at = (self.at + 1) % self.slot_count;
        true
    }

    /// Checks the socket for a pending error.
    ///
    /// # Errors
    /// The pending error, for example if the interface is down or gone.
    pub fn check(&self) -> io::Result<()> {
        self.socket.take_error()?.map_or(Ok(()), Err)
    }

    /// Returns the number of packets dropped since the last call because the ring was full.
    #[must_use]
    pub fn take_dropped(&self) -> u64 {
        let mut statistics = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
        let mut size = size_of::<libc::tpacket_stats>() as libc::socklen_t;
        // SAFETY: the kernel writes at most `size` bytes into a value of that size.
        let outcome = unsafe {
            libc::getsockopt(
                self.socket.as_raw_fd(),
                libc::SOL_PACKET,
                libc::PACKET_STATISTICS,
                (&raw mut statistics).cast(),
                &raw mut size,
            )
        };
        if outcome < 0 { 0 } else { u64::from(statistics.tp_drops) }
    }

    fn bind(&self, interface: u32) -> io::Result<()> {
        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as libc::c_ushort,
            sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
            sll_ifindex: libc::c_int::try_from(interface).map_err(io::Error::other)?,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };

        // SAFETY: the address outlives the call, and its size is given.
        let outcome = unsafe {
            libc::bind(
                self.socket.as_raw_fd(),
                (&raw const address).cast(),
                size_of::<libc::sockaddr_ll>() as libc::socklen_t,
            )
        };
        if outcome < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // SAFETY: this `Ring` owns the mapping, the length is the one that was mapped, and nothing refers to
        // the mapping any more.
        unsafe { libc::munmap(self.slots.as_ptr().cast(), self.slot_count * SLOT_BYTES) };
    }
}

fn set_option<T>(socket: &Socket, option: libc::c_int, value: &T) -> io::Result<()> {
    // SAFETY: the value outlives the call, and its size is given.
    let outcome = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            option,
            std::ptr::from_ref(value).cast(),
            size_of::<T>() as libc::socklen_t,
        )
    };
    if outcome < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn map(socket: &Socket, bytes: usize) -> io::Result<NonNull<u8>> {
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: the kernel chooses the address of the new mapping, so it overlaps no memory that is in use.
    let place = unsafe {
        libc::mmap(std::ptr::null_mut(), bytes, protection, libc::MAP_SHARED, socket.as_raw_fd(), 0)
    };
    if place == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    NonNull::new(place.cast()).ok_or_else(|| io::ErrorKind::OutOfMemory.into())
}
