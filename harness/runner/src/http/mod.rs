//! An HTTP/1.1 client. The server is that of the daemon: [`checkpoint_store::http::server`].

pub mod client;
