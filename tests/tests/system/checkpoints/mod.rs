//! Tests of checkpoints. The jobs' programs are in `programs`.

mod choice;
pub(crate) mod object_store;
