//! Packages, installs, real accounts and a real systemd.

mod debian;
mod installed;
mod monitoring;
mod pack;
mod second_host;
mod units;
