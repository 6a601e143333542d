//! Classifies the failures of handshakes and greetings.

use std::fmt;

use quinn::{Connection, ConnectionError};

use super::closing::code;
use super::target::ConnectFailure;
use crate::frame;

/// Prefix of the reason with which a second process of a node is refused.
pub(super) const ALREADY_RUNNING: &str = "another process already runs as node";

/// The TLS alert for peers without a common protocol (RFC 7301, section 3.2).
const NO_APPLICATION_PROTOCOL: u8 = 120;

/// The TLS alert for a key that is not accepted (RFC 8446, section 6.2).
pub(super) const UNKNOWN_CA: u8 = 48;

/// Why a connection was not established.
#[derive(Debug, Clone)]
pub(super) enum Failure {
    /// This node refused it.
    Refused(String),
    RefusedByPeer(String),
    /// The accepting node has revoked the dialling node's key.
    Revoked {
        generation: u32,
    },
    /// The peer has this other version of the wire format.
    Version {
        theirs: u8,
    },
    /// The TLS handshake failed with this alert.
    Tls {
        alert: u8,
        by_peer: bool,
        reason: String,
    },
    /// The two nodes already have another connection, which is kept instead.
    Duplicate,
    /// The peer did not respond, or stopped responding.
    Lost(String),
    /// No handshake has begun.
    Unreachable(ConnectFailure),
}

impl Failure {
    /// Returns what to tell the application, if this is a failure for it.
    pub(super) fn cause(&self) -> Option<ConnectFailure> {
        match self {
            Self::Tls { alert: NO_APPLICATION_PROTOCOL, .. } => Some(ConnectFailure::Protocol),
            Self::Tls { by_peer: true, .. } => Some(ConnectFailure::UnknownToPeer),
            Self::Tls { by_peer: false, .. } => Some(ConnectFailure::WrongKey),
            Self::Revoked { generation } => Some(ConnectFailure::Revoked { generation: *generation }),
            Self::RefusedByPeer(reason) if reason.starts_with(ALREADY_RUNNING) => {
                Some(ConnectFailure::AlreadyRunning(reason.clone()))
            }
            Self::Refused(reason) | Self::RefusedByPeer(reason) => {
                Some(ConnectFailure::Refused(reason.clone()))
            }
            Self::Version { theirs } => {
                Some(ConnectFailure::Version { ours: frame::VERSION, theirs: *theirs })
            }
            Self::Unreachable(cause) => Some(cause.clone()),
            Self::Lost(_) => Some(ConnectFailure::NoAnswer),
            Self::Duplicate => None,
        }
    }

    pub(super) fn refused(reason: impl ToString) -> Self {
        Self::Refused(reason.to_string())
    }

    /// Classifies an `error` on the stream that carries the greeting. If `connection` has closed, its close
    /// reason is the cause. Otherwise the greeting is refused as invalid.
    pub(super) fn of(connection: &Connection, error: &dyn fmt::Display) -> Self {
        connection.close_reason().map_or_else(|| Self::Refused(format!("bad greeting: {error}")), Self::from)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(reason)
            | Self::RefusedByPeer(reason)
            | Self::Tls { reason, .. }
            | Self::Lost(reason) => f.write_str(reason),
            Self::Revoked { .. } => f.write_str("the key is revoked"),
            Self::Version { theirs } => {
                frame::FrameError::Version { ours: frame::VERSION, theirs: *theirs }.fmt(f)
            }
            Self::Unreachable(cause) => cause.fmt(f),
            Self::Duplicate => f.write_str("duplicate connection"),
        }
    }
}

impl From<ConnectionError> for Failure {
    fn from(error: ConnectionError) -> Self {
        // QUIC carries TLS alerts as error codes from 0x100 on (RFC 9001, section 4.8).
        let tls = |code: u64, by_peer| {
            let alert = u8::try_from(code.checked_sub(0x100)?).ok()?;
            let reason = if alert == UNKNOWN_CA { "unknown key".into() } else { error.to_string() };
            Some(Self::Tls { alert, by_peer, reason })
        };

        match &error {
            ConnectionError::TransportError(own) if let Some(failure) = tls(own.code.into(), false) => {
                failure
            }
            ConnectionError::TransportError(_) | ConnectionError::VersionMismatch => {
                Self::Refused(error.to_string())
            }
            ConnectionError::ApplicationClosed(close) if close.error_code == code::DUPLICATE => {
                Self::Duplicate
            }
            ConnectionError::ApplicationClosed(close) if close.error_code == code::REFUSED => {
                Self::RefusedByPeer(String::from_utf8_lossy(&close.reason).into_owned())
            }
            ConnectionError::ApplicationClosed(close) if close.error_code == code::REVOKED => {
                Self::Revoked { generation: String::from_utf8_lossy(&close.reason).parse().unwrap_or(0) }
            }
            ConnectionError::ApplicationClosed(close) if close.error_code == code::OTHER_VERSION => {
                Self::Version { theirs: String::from_utf8_lossy(&close.reason).parse().unwrap_or(0) }
            }
            ConnectionError::ConnectionClosed(close)
                if let Some(failure) = tls(close.error_code.into(), true) =>
            {
                failure
            }
            _ => Self::Lost(error.to_string()),
        }
    }
}
