//! Tests of packaging and installation, with real Unix accounts and systemd.

mod debian;
mod distributions;
mod installed;
mod monitoring;
mod pack;
mod second_host;
mod units;
