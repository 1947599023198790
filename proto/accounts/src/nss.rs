//! The host's name service: files, LDAP, SSSD, whatever `nsswitch.conf` names.

use std::ffi::{CStr, CString};
use std::io;
use std::time::UNIX_EPOCH;

use berth_types::Account;
use nix::unistd::{Gid, Group, Uid, User, getgrouplist};

/// For one entry of the shadow database.
const ENTRY_BYTES: usize = 16 << 10;
const DAY_S: u64 = 86_400;

/// The account of this name.
///
/// # Errors
/// If the name service does not answer.
pub fn by_name(name: &str) -> io::Result<Option<Account>> {
    User::from_name(name)?.map(with_groups).transpose()
}

/// The account with this user id.
///
/// # Errors
/// If the name service does not answer.
pub fn by_uid(uid: u32) -> io::Result<Option<Account>> {
    User::from_uid(Uid::from_raw(uid))?
        .map(with_groups)
        .transpose()
}

/// The sorted names of an account's groups; none if there is no such account.
pub(crate) fn group_names(account: &str) -> io::Result<Vec<String>> {
    let mut names = std::collections::BTreeSet::new();
    for gid in by_name(account)?
        .into_iter()
        .flat_map(|account| account.groups)
    {
        names.extend(Group::from_gid(Gid::from_raw(gid))?.map(|group| group.name));
    }
    Ok(Vec::from_iter(names))
}

fn with_groups(user: User) -> io::Result<Account> {
    let groups = getgrouplist(&CString::new(user.name.as_str())?, user.gid)?;
    Ok(Account {
        uid: user.uid.as_raw(),
        gid: user.gid.as_raw(),
        groups: groups.iter().map(|gid| gid.as_raw()).collect(),
        home: user.dir.display().to_string(),
        shell: match user.shell.to_str() {
            None | Some("") => "/bin/sh".to_owned(),
            Some(shell) => shell.to_owned(),
        },
        name: user.name,
    })
}

/// What the shadow database can have against an account.
pub(crate) enum Lock {
    Password,
    Expired,
}

/// Only root can read that database.
pub(crate) fn lock_of(name: &str) -> Option<Lock> {
    let (password, expires_day) = shadow(name)?;
    let today = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / DAY_S;
    if expires_day.is_some_and(|day| day <= today) {
        return Some(Lock::Expired);
    }
    // `!` alone is an account that never had a password, and logs in with keys.
    (password.starts_with('!') && !password.trim_start_matches('!').is_empty())
        .then_some(Lock::Password)
}

#[allow(unsafe_code)]
fn shadow(name: &str) -> Option<(String, Option<u64>)> {
    let name = CString::new(name).ok()?;
    let mut texts = vec![0; ENTRY_BYTES];
    let mut entry = std::mem::MaybeUninit::<libc::spwd>::uninit();
    let mut found = std::ptr::null_mut();
    // SAFETY: all pointers are to live memory of the stated sizes. `found` stays null or points to `entry`, which is then filled in,
    // with texts in `texts` that end in a zero.
    unsafe {
        libc::getspnam_r(
            name.as_ptr(),
            entry.as_mut_ptr(),
            texts.as_mut_ptr(),
            texts.len(),
            &raw mut found,
        );
        let entry = found.as_ref().filter(|entry| !entry.sp_pwdp.is_null())?;
        let password = CStr::from_ptr(entry.sp_pwdp).to_string_lossy().into_owned();
        Some((password, u64::try_from(entry.sp_expire).ok()))
    }
}

/// Says where accounts are looked up.
pub const NSSWITCH: &str = "/etc/nsswitch.conf";

/// The first source of accounts in that file's text that needs a daemon or the network.
pub fn remote_source(nsswitch: &str) -> Option<&str> {
    let mut lines = nsswitch.lines().filter_map(|line| line.split('#').next());
    let sources = lines.find_map(|line| line.trim_start().strip_prefix("passwd:"))?;
    let mut sources = sources.split_whitespace();
    sources.find(|source| ["sss", "ldap", "winbind", "nis", "oslogin"].contains(source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_that_may_be_down_is_found() {
        assert_eq!(
            remote_source("# passwd: ldap\npasswd:  sss files systemd\n"),
            Some("sss")
        );
        assert_eq!(
            remote_source("passwd: files systemd # sss\ngroup: files sss\n"),
            None
        );
    }
}
