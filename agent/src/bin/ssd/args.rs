//! Command line of `ssd`.

use clap::{Parser, ValueEnum};
use diagnostic::flags::{self, ServerArgs};

/// Check the load balancing of this host, or compare the nodes of a network
///
/// Compares the services in the tables (the control plane) with the load balancing of the kernel, IPVS or nftables:
/// backends and weights of each service, and the rules for published ports on the host. The agent of this host does the
/// comparison and must run with --data-path on. For each container of this host, prints one line per service: OK, or
/// the differences. The ingress network, if this host has one, is checked after any other network. The findings of
/// `networkdb status` follow.
///
/// With gossip-consistency, compares the nodes attached to a network instead. Each node that is up returns a hash of
/// the visible entries of endpoint_table: SHA-256 over the entries sorted by key, each as the length of the key (8
/// bytes, big-endian), the key, and the same for the value. Keys of all tables that differ from those of this node are
/// listed. Needs no data path.
///
/// An overlay of Docker's own driver needs no agent, but root and Docker's socket. ssd compares Docker's view with IPVS, the rules
/// of published ports and the forwarding entries, and on a manager with the tasks. It changes nothing, and prints the command that
/// repairs each difference. There, gossip-consistency needs a manager: it runs an image with ssd once on each node.
///
/// Exit codes: 0 no findings; 1 findings, or different nodes; 2 wrong usage; 3 a check failed.
#[derive(Debug, Parser)]
#[command(name = "ssd", version = env!("NETWORKDB_VERSION"))]
pub(crate) struct Args {
    /// Network to check, by id, by name, or by its id in Docker; `ingress` always selects the ingress network [default: all networks]
    #[arg(value_name = "NETWORK")]
    pub(crate) network: Option<String>,
    /// Check to run instead of that of the load balancing
    #[arg(value_name = "COMMAND")]
    pub(crate) command: Option<Command>,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
    /// Image with ssd for gossip-consistency on an overlay of Docker [default: that of this container, else networkdb-ssd]
    #[arg(long, value_name = "IMAGE")]
    pub(crate) image: Option<String>,
    /// Repair the differences, and check again; not for the overlays of Docker
    #[arg(long)]
    pub(crate) repair: bool,
    /// Print one JSON document instead of text
    #[arg(long)]
    pub(crate) json: bool,
}

/// An alternative check.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum Command {
    /// Compare the contents of the network's nodes
    GossipConsistency,
}

impl Args {
    /// Parses the command line; exits with a message if it is invalid.
    pub(crate) fn read() -> Self {
        let args: Self = flags::parse(std::env::args_os()).unwrap_or_else(|error| error.exit());
        if let Err(error) = args.check() {
            error.exit();
        }
        args
    }

    /// Refuses invalid combinations of arguments.
    pub(crate) fn check(&self) -> Result<(), clap::Error> {
        let refuse = |why: &str| {
            let kind = clap::error::ErrorKind::ArgumentConflict;
            Err(<Self as clap::CommandFactory>::command().error(kind, why))
        };
        if self.command.is_none() && self.network.as_deref() == Some("gossip-consistency") {
            return refuse("gossip-consistency needs a network before it");
        }
        if self.command.is_some() && self.repair {
            return refuse(
                "--repair only applies to services: nodes repair each other automatically",
            );
        }
        Ok(())
    }
}
