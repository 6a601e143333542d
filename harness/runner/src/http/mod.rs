//! An HTTP/1.1 client. For serving HTTP, this crate uses the daemon's server,
//! [`checkpoint_store::http::server`].

pub mod client;
