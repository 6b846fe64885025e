//! The integration tests of the write-ahead log. They share one binary, so that it is linked once and they run side by side.

mod catalog;
mod etcd;
mod holes;
mod log;
mod salvage;
