//! The tests of `make test-release`: packages, installs, real accounts and real frameworks.

mod frameworks;
mod installed;
mod pack;
mod packages;
