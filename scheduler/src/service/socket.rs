//! The Unix socket on which accounts of this host call. Everybody may connect: the kernel says who has.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

use berth_tls::Connection;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;

use crate::StartError;

/// Its connections; none if there is no path.
pub(crate) fn listen(
    path: Option<&Path>,
) -> Result<impl Stream<Item = io::Result<Connection>> + use<>, StartError> {
    let bound = path.map(|path| {
        bind(path).map_err(|error| {
            StartError::Setting(format!(
                "cannot listen on {} (`socket`): {error}",
                path.display()
            ))
        })
    });
    Ok(stream::iter(bound.transpose()?)
        .flat_map(UnixListenerStream::new)
        .map_ok(Connection::unix))
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    let is_socket = path
        .symlink_metadata()
        .is_ok_and(|found| found.file_type().is_socket());
    if is_socket && std::os::unix::net::UnixStream::connect(path).is_err() {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o666))?;
    Ok(listener)
}
