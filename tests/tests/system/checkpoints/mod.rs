//! Tests of checkpoints. The jobs' programs are in `programs`.

pub(crate) mod object_store;
