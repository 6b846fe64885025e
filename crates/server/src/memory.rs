//! Keeps a member within its memory limit.

pub mod cgroup;
