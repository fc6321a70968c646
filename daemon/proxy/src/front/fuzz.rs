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
