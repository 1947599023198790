//! What a process sees on a machine whose clock is wrong, or whose disk hangs or loses power.
//!
//! Owns the functions that a process calls in place of the C library's ([`preloaded`]), and what tests do to it: set its
//! [`clock`], hang its [`disk`] or a [`mount`], cut its power. Must not know: who is started with it.
//!
//! Start reading at [`clock::Dial`] and [`disk::Disk`].

pub mod clock;
pub mod disk;
pub mod mount;
pub mod preloaded;
mod shadow;

use std::path::PathBuf;

/// What preloads a library into a program.
const PRELOAD: &str = "LD_PRELOAD";

/// Where the shared library lies that was built together with the running test or program.
fn library() -> std::io::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let name = "libberth_fake_host.so";
    own.ancestors()
        .skip(1)
        .take(3)
        .flat_map(|dir| [dir.join(name), dir.join("deps").join(name)])
        .find(|path| path.is_file())
        .ok_or_else(|| std::io::Error::other(format!("no {name} beside {}", own.display())))
}
