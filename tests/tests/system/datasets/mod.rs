//! Tests of datasets.

mod object_store;
