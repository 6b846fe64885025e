//! Stored data stays readable in every later release.
//!
//! `records`, `backups`, `crds` and `member_data` read what released binaries have written. `fields` and `literals`
//! pin the fields that those fixtures may lack.

mod backups;
mod crds;
mod fields;
mod literals;
mod member_data;
mod probe;
mod records;
mod release;
mod schema;
mod unreadable;
