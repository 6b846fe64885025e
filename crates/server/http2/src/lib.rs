//! The server side of an HTTP/2 connection (RFC 9113) without I/O: bytes from the client go in, events and bytes for
//! the client come out.
//!
//! It is made for many small requests. A request and its response cost no allocation besides the client's new header
//! values, and all responses since the last write leave in one write.
//!
//! Invariants:
//! - It uses no socket, clock or task. [`Connection::receive`] gets the time as a value.
//! - Memory is bounded by [`Config`]: concurrent streams, header lists, windows, and the output that
//!   [`Connection::fill_output`] prepares.
//! - A client's mistake ends its stream or its connection with the code of the RFC, and never more than that.

#![forbid(unsafe_code)]

mod connection;
mod error;
mod frame;
mod headers;
pub mod hpack;
mod output;
mod pings;
mod stream;

pub use connection::{Config, Connection, Event};
pub use error::{ConnectionError, ErrorCode};
pub use headers::RequestHead;
pub use hpack::Field;
pub use output::Output;

/// What a client sends first.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
