//! The integration tests of the replica. They share one binary, so that it is linked once and they run side by side.

mod torn_log;
mod world;

mod close;
mod cluster;
mod commits;
mod disks;
mod failover;
mod leases;
mod legacy;
mod membership;
mod power;
mod retention;
mod sick;
mod space;
mod stalls;
