//! The Unix socket for local accounts. Anyone may connect, since the kernel's peer credentials identify the caller.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::Path;

use berth_tls::AcceptedConnection;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;

use crate::StartError;

/// Returns the stream of incoming connections, which is empty if `path` is `None`.
pub(crate) fn listen(
    path: Option<&Path>,
) -> Result<impl Stream<Item = io::Result<AcceptedConnection>> + use<>, StartError> {
    let listener = match path {
        Some(path) => Some(bind(path).map_err(|error| {
            let path = path.display();
            StartError::Setting(format!("cannot listen on {path} (`socket`): {error}"))
        })?),
        None => None,
    };
    Ok(stream::iter(listener)
        .flat_map(UnixListenerStream::new)
        .map_ok(AcceptedConnection::unix))
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    let is_socket = path
        .symlink_metadata()
        .is_ok_and(|metadata| metadata.file_type().is_socket());
    // A socket that accepts no connection was left behind by an earlier run.
    if is_socket && UnixStream::connect(path).is_err() {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o666))?;
    Ok(listener)
}
