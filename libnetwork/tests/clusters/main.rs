//! Clusters in memory. They are one program, because each program is linked again after an edit.

mod absence;
mod addresses;
mod changes;
mod definitions;
mod encryption;
mod host_map;
mod invitations;
mod leases;
