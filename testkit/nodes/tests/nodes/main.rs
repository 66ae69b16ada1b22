//! Nodes in one process: in memory, and with sockets on loopback.

mod attack;
mod away;
mod cluster;
mod db;
mod first_read;
mod format_1;
mod identity;
mod kinds;
mod lifecycle;
mod members;
mod node;
mod operating;
mod outliers;
mod partition;
mod port_mapping;
mod restart;
mod state_dir;
mod traps;
mod watch;
