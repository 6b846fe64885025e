//! The CRDs, the charts and the operator on real API servers without nodes: the oldest and the newest that Quorate supports.

mod control_plane;
mod installation;
mod isolation;
mod range_stream;
