//! The integration tests of the database. They share one binary, so that it is linked once and they run side by side.

mod support;

mod ageing;
mod allocation;
mod checksums;
mod compact;
mod corrupt;
mod crash;
mod etcd;
mod model;
mod stream;
mod threads;
