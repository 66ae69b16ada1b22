//! The HTTP server and `diagnosticClient` over real connections.

mod authority;
mod client;
mod embedded;
mod large_table;
mod metrics;
mod tls;
mod ui;
mod v1;
mod v1_load;
mod v1_tables;
