//! Who may enter which of the agent's directories. Accounts pass through those of the agent, cannot list or change them, and own
//! the last one on the way.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use berth_types::Account;
use rustix::fs::Mode;

use crate::layout::Layout;

pub(crate) const PASSABLE: u32 = 0o711;
pub(crate) const PRIVATE: u32 = 0o700;

pub(crate) fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Makes a directory with this mode, or gives it to the one that is there.
pub(crate) fn make(dir: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(PASSABLE)
        .create(dir)?;
    set_mode(dir, mode)
}

/// What a directory has; nothing if it cannot be read.
pub(crate) fn entries(dir: &Path) -> impl Iterator<Item = std::path::PathBuf> + use<> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

/// Lets accounts through the data directory, once all that is not theirs is closed.
pub(crate) fn open_to_accounts(layout: &Layout) -> io::Result<()> {
    rustix::process::umask(Mode::from_raw_mode(0o022));
    if !layout.cover().exists() && layout.fence().exists() {
        tracing::warn!(
            "this agent ran all tasks as root, and now starts each under its submitter's account. Tasks that run go on. A job whose user \
             has no account here, or is root, fails at its next start: make the accounts or set [account_rules], and give users the \
             directories that their jobs wrote as root. `accounts = \"agent\"` keeps everything as it was. See docs/operate/accounts.md"
        );
    }
    let is_closed = |dir: &&Path| dir.metadata().is_ok_and(|dir| dir.mode() & 0o001 == 0);
    if let Some(closed) = layout.root().ancestors().skip(1).find(is_closed) {
        tracing::error!(dir = %closed.display(), "accounts cannot pass this directory, so their tasks cannot start: chmod o+x it, or choose another data_dir");
    }
    make(&layout.keeper_dir(), PRIVATE)?;
    set_mode(&layout.agent_lock(), 0o600)?;
    let tasks = entries(&layout.tasks())
        .flat_map(|job| entries(&job))
        .filter(|dir| dir.metadata().is_ok_and(|dir| dir.uid() == 0));
    let tasks = tasks.flat_map(|epoch| match is_number(&epoch) {
        true => entries(&epoch).collect(),
        false => vec![epoch],
    });
    for dir in tasks
        .chain(entries(&layout.checkpoints()))
        .filter(|path| path.is_dir())
    {
        set_mode(&dir, PRIVATE)?;
    }
    fs::write(layout.cover(), "")?;
    set_mode(&layout.cover(), 0)?;
    [
        &layout.tasks(),
        &layout.checkpoints(),
        &layout.steps(None),
        layout.root(),
    ]
    .iter()
    .try_for_each(|dir| make(dir, PASSABLE))
}

pub(crate) fn is_number(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_encoded_bytes().iter().all(u8::is_ascii_digit))
}

/// Where all tasks run as the agent, nobody else has anything to do there.
pub(crate) fn close_to_accounts(layout: &Layout) -> io::Result<()> {
    match layout.root().metadata()?.uid() == rustix::process::geteuid().as_raw() {
        true => set_mode(layout.root(), PRIVATE),
        false => Ok(()),
    }
}

/// Makes a directory that is the account's alone, below one that is the agent's. What root has put there becomes the account's.
pub(crate) fn give(dir: &Path, account: Option<&Account>) -> io::Result<()> {
    // Root must not walk a directory that another thread has just given away.
    static TURN: Mutex<()> = Mutex::new(());
    let Some(account) = account else {
        return fs::create_dir_all(dir);
    };
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    match dir.metadata().map(|found| found.uid()) {
        Ok(uid) if uid == account.uid => return Ok(()),
        // A cluster that was restored from a backup gives ids of jobs again.
        Ok(uid @ 1..) => fs::rename(dir, dir.with_extension(format!("of-{uid}")))?,
        _ => {}
    }
    make(dir, PRIVATE)?;
    walk(dir, &mut |path, _| {
        lchown(path, Some(account.uid), Some(account.gid))
    })
}

/// Visits a tree, a directory after what it has. Follows no link.
pub(crate) fn walk(
    path: &Path,
    visit: &mut dyn FnMut(&Path, &fs::Metadata) -> io::Result<()>,
) -> io::Result<()> {
    // No recursion: users decide how deep it goes.
    let mut left = vec![(path.to_owned(), false)];
    while let Some((path, is_listed)) = left.pop() {
        let found = path.symlink_metadata()?;
        if is_listed || !found.is_dir() {
            visit(&path, &found)?;
            continue;
        }
        let inside = fs::read_dir(&path)?;
        left.push((path, true));
        for entry in inside {
            left.push((entry?.path(), false));
        }
    }
    Ok(())
}

/// True if `remove_dir_all`, which recurses, might run out of stack.
fn is_too_deep(dir: &Path, levels_left: u32) -> bool {
    match fs::read_dir(dir) {
        Ok(inside) => inside.flatten().any(|entry| {
            entry.file_type().is_ok_and(|kind| kind.is_dir())
                && (levels_left == 0 || is_too_deep(&entry.path(), levels_left - 1))
        }),
        Err(error) => error.kind() == io::ErrorKind::InvalidFilename,
    }
}

/// Deletes a tree, also one with read-only directories.
pub(crate) fn remove(dir: &Path) -> io::Result<()> {
    if !dir.is_symlink() && is_too_deep(dir, 200) {
        let is_acting = rustix::process::geteuid() != rustix::process::getuid();
        let mut rm = std::process::Command::new("/bin/rm");
        return match !is_acting && rm.args(["-rf", "--"]).arg(dir).output()?.status.success() {
            true => Ok(()),
            false => Err(io::Error::other("it is too deep")),
        };
    }
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(_) if !rustix::process::geteuid().is_root() => {
            walk(dir, &mut |path, found| {
                if found.is_dir() {
                    set_mode(path, PRIVATE)
                } else {
                    Ok(())
                }
            })?;
            fs::remove_dir_all(dir)
        }
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{Mode, OFlags, mkdirat, openat};

    #[test]
    fn a_tree_of_any_depth_is_deleted() {
        let top = tempfile::tempdir().unwrap();
        let mut dir = std::fs::File::open(top.path()).unwrap();
        for _ in 0..20_000 {
            mkdirat(&dir, "d", Mode::RWXU).unwrap();
            dir = openat(&dir, "d", OFlags::DIRECTORY, Mode::empty())
                .unwrap()
                .into();
        }
        drop(dir);
        super::remove(top.path()).unwrap();
        assert!(!top.path().exists());
    }
}
