//! The CRDs, the charts and the operator on real API servers without nodes: the oldest and the newest that Quorate supports.

mod command_line;
mod control_plane;
mod edits;
mod installation;
mod isolation;
mod network;
mod policies;
mod range_stream;
mod schema_values;
