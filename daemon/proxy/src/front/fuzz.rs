//! Access to private parsers for the fuzz targets in `tests/fuzz`. Not a stable API.

use std::io;
use std::net::SocketAddr;

use tokio::io::AsyncRead;

/// Reads a PROXY protocol header, and returns the client that it names.
///
/// # Errors
/// If the connection starts with anything else.
pub async fn read_proxy_header(connection: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    super::proxy_header::read(connection).await
}

/// Parses an ESI template in pieces of that size. Returns its text with a marker for each include, or `None` if it is invalid.
#[must_use]
pub fn outline_esi_template(template: &[u8], piece_bytes: usize) -> Option<Vec<u8>> {
    crate::pipeline::outline_template(template, piece_bytes)
}
