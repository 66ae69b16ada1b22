//! Commands for what a host has set aside.

use clap::Subcommand;
use diagnostic::flags::ServerArgs;

use super::networks::CommonArgs;

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum AsideAction {
    /// List the names and keys. JSON also has the values
    #[command(alias = "list")]
    Ls(CommonArgs),
    /// Create it again on all hosts
    ///
    /// A network or a service is refused if its name, VNI, addresses or ports are taken by now. It then stays set aside.
    Restore(Selection),
    /// Delete it for good
    Discard(Selection),
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Selection {
    /// network/NAME, service/NETWORK/NAME or table/NETWORK/TABLE
    #[arg(required_unless_present = "all")]
    pub(crate) name: Option<String>,
    /// Key of one entry of the table [default: all its entries]
    #[arg(value_name = "KEY")]
    pub(crate) entry: Option<String>,
    /// Select everything that is set aside
    #[arg(long, conflicts_with = "name")]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}
