"""Asks the kernel which user runs the daemon at the other end of a socket.

A query of sock_diag(7) takes microseconds. Kernels without it offer only /proc/net/tcp, which takes milliseconds.
"""

from __future__ import annotations

import os
import pwd
import socket
import struct
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from .errors import NoDaemon, Refused

OWNER_VARIABLE = "CHECKPOINT_STORE_OWNER"

_ROOT_UID = 0
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ANY = 0xFFFFFFFF
# `nlmsghdr`: length, type and flags.
_HEADER = struct.Struct("=IHH8x")
# `nlmsghdr` and `inet_diag_msg`: type, remote port, user id and inode.
_REPLY = struct.Struct("=4xH16xH56xII")

# A packed IP address and a port.
_Address = tuple[bytes, int]


def check_owner(sock: socket.socket, url: str) -> None:
    """Raise `Refused` if the daemon is another user's, who could read the checkpoints and supply false ones."""
    uid = _server_uid(sock)
    if uid is None:
        # The daemon may have exited a moment ago.
        raise NoDaemon(f"no process of this host owns {url}: start `checkpoint-store serve`, or use a Unix socket")

    has_used_sudo = os.geteuid() == _ROOT_UID and os.environ.get("SUDO_UID") == str(uid)
    if uid in (_ROOT_UID, os.geteuid()) or has_used_sudo:
        return

    name = str(uid)
    with suppress(KeyError):
        name = pwd.getpwuid(uid).pw_name
    if os.environ.get(OWNER_VARIABLE) not in (name, str(uid)):
        raise Refused(
            f"the daemon at {url} belongs to user {name}: start your own with `checkpoint-store serve` and set "
            f"CHECKPOINT_STORE_URL, or to trust this one, set {OWNER_VARIABLE}={name}"
        )


def _server_uid(sock: socket.socket) -> int | None:
    if sock.family == socket.AF_UNIX:
        credentials = struct.Struct("=iII")
        _, uid, _ = credentials.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size))
        return int(uid)

    server = _packed(sock.family, *sock.getpeername()[:2])
    client = _packed(sock.family, *sock.getsockname()[:2])
    # A connection has no owner until it is accepted. Ask for the listener first, which may be replaced after that.
    listener = _socket_uid(sock.family, server, (bytes(len(server[0])), 0))
    accepted = _socket_uid(sock.family, server, client)
    return listener if accepted is None and ip_address(server[0]).is_loopback else accepted


def _packed(family: int, host: str, port: int) -> _Address:
    return socket.inet_pton(family, host), port


def _socket_uid(family: int, local: _Address, remote: _Address) -> int | None:
    """Return the user id of a TCP socket that a process has open. Any other has no inode, and may seem root's."""
    try:
        return _uid_from_sock_diag(family, local, remote)
    except OSError:
        return _uid_from_proc(family, local, remote)


def _uid_from_sock_diag(family: int, local: _Address, remote: _Address) -> int | None:
    # `inet_diag_req_v2`, for any state and without a cookie.
    query = struct.pack("=BB2xI", family, socket.IPPROTO_TCP, _ANY)
    query += struct.pack("!HH16s16s4xII", local[1], remote[1], local[0], remote[0], _ANY, _ANY)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(query), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST) + query)
        reply = kernel.recv(_REPLY.size, socket.MSG_DONTWAIT)

    kind, port, uid, inode = _REPLY.unpack(reply.ljust(_REPLY.size, b"\0"))
    if kind != _SOCK_DIAG_BY_FAMILY:
        raise OSError("sock_diag does not know the socket")
    # If there is no such connection, the kernel describes the port's listener instead.
    return int(uid) if inode and socket.ntohs(port) == remote[1] else None


def _uid_from_proc(family: int, local: _Address, remote: _Address) -> int | None:
    wanted = [_as_in_proc(*local), _as_in_proc(*remote)]
    table = Path("/proc/net/tcp" if family == socket.AF_INET else "/proc/net/tcp6")
    for line in table.read_text().splitlines():
        _, *addresses, _, _, _, _, uid, _, inode = line.split()[:10]
        if addresses == wanted and inode != "0":
            return int(uid)
    return None


def _as_in_proc(ip: bytes, port: int) -> str:
    return "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", ip)) + f":{port:04X}"
