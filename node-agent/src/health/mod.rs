//! Whether the node is fit for work: the operator's hooks and tests, disk space, and the load of the host.

pub(crate) mod check;
pub(crate) mod disk_space;
pub(crate) mod hooks;
pub(crate) mod host_load;
pub(crate) mod infiniband;
