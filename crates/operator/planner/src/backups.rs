//! Schedules and retains backups, and resolves what can be restored from them. It knows no spec and no member.

pub mod backup;
pub mod continuous;
pub mod resolver;
