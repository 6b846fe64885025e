//! Keeps clusters and backups as their specs describe them.
//!
//! The [`reconciler`] observes one cluster, calls the planner and executes its step. A [`runtime`] is where members
//! run: in pods, or as processes on this machine. The [`controller`] runs a reconciler for every Kubernetes object.

pub mod controller;
pub mod reconciler;
pub mod runtime;
