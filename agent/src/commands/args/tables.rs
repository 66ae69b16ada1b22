//! Commands for the tables of the database.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Subcommand;
use diagnostic::api::{SeenBy, Timeout, Ttl};
use diagnostic::flags::ServerArgs;
use networkdb::{Key, NetworkId, TableName, VersionTag};

use super::OutputFormat;
use super::networks::CommonArgs;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct TableArgs {
    #[command(subcommand)]
    pub(crate) action: TableAction,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TableAction {
    /// List the networks of this host with their copies, the tables of a network, or the entries of a table with their owners
    ///
    /// Shortens long values; `get` prints them whole. Shows the records of endpoint_table and overlay_peer_table decoded.
    #[command(alias = "list")]
    Ls(LsArgs),
    /// Print the value of a key, or the keys and values of a table
    ///
    /// A single value is printed byte for byte, without a line end, unless the output is a terminal. Several entries are printed one
    /// per line, with a tab after the key; a key or value that is not printable text is in quotes, with escapes. The records of
    /// endpoint_table and overlay_peer_table are decoded.
    Get(GetArgs),
    /// Create or replace an entry. A new one lasts until it is deleted or expires, and an existing one keeps its kind
    ///
    /// Attaches this host to the network if necessary, and returns when it and up to two other hosts have stored a lasting entry.
    /// An agent without a state directory keeps it only in memory.
    #[command(alias = "set")]
    Put(PutArgs),
    /// Delete entries, also those of hosts that are down, and print their number
    #[command(aliases = ["del", "delete", "remove"])]
    Rm(RmArgs),
    /// Print each change as a line, until Ctrl-C
    ///
    /// A line has PUT or DELETE, the table, the key and the value, with tabs between them. An entry whose owner fails counts as deleted.
    /// With -o json, a line also has the owner, the version, and the reason for a removal.
    /// If the agent restarts or is detached, the command says so on stderr, waits, and then prints what has changed in the meantime.
    Watch(WatchArgs),
    /// Detach this host from a network after `put` or --attach, and say what that discards
    ///
    /// Entries that this host owns are deleted on all hosts. Lasting entries stay on the other attached hosts. Refused if none of
    /// them is up and has all lasting entries. The host attaches again by itself if the network then lacks a copy.
    Detach(DetachArgs),
    /// Print the entries of all networks, of one network or of one table, as a file for `import`
    ///
    /// The file has the kind and the expiry of each entry. It has no definitions of networks and services; for those, see
    /// `networkdb export`.
    Export(ExportArgs),
    /// Write the entries of a file as lasting entries
    ///
    /// Reads a file of `table export`, a .env file, a JSON object, or the output of `etcdctl get -w json` or `consul kv export`.
    /// Skips owned and expired entries, and keys that exist. A file with an error changes nothing.
    Import(ImportArgs),
}

#[derive(Clone, Debug, clap::Args)]
#[command(mut_group("RangeArgs", |it| it.requires("table")))]
pub(crate) struct LsArgs {
    /// Name or id of the network
    pub(crate) network: Option<NetworkId>,
    /// Name of the table
    pub(crate) table: Option<TableName>,
    /// List only the keys that begin with this text
    #[arg(id = "entry", value_name = "PREFIX")]
    pub(crate) start: Option<String>,
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Accepted as in the other commands
    #[arg(long, hide = true)]
    pub(crate) prefix: bool,
    /// Print only the names or keys
    #[arg(short, long, alias = "keys-only", conflicts_with = "output")]
    pub(crate) quiet: bool,
    /// Attach this host to the network if necessary. It stays attached
    #[arg(long, requires = "network")]
    pub(crate) attach: bool,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

/// Selects consecutive keys.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RangeArgs {
    /// Select only this key and later ones, compared by their bytes
    #[arg(long, value_name = "KEY", conflicts_with = "entry")]
    pub(crate) from: Option<Key>,
    /// Select only the keys before this one
    #[arg(long, value_name = "KEY", conflicts_with = "entry")]
    pub(crate) to: Option<Key>,
}

/// Flags that wait for other hosts.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct WaitArgs {
    /// Wait until this many other hosts have the change, or all that are attached and up
    #[arg(long, value_name = "N|all")]
    pub(crate) seen_by: Option<SeenBy>,
    /// Longest wait of --seen-by, at most 50s. After that, the exit code is 3, but the change is made [default: 5s]
    #[arg(long, value_name = "DURATION", requires = "seen_by")]
    pub(crate) timeout: Option<Timeout>,
}

/// Selects entries of a table.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// Key of the entry
    #[arg(value_name = "KEY")]
    pub(crate) entry: Option<String>,
    /// Select all keys that begin with KEY
    #[arg(long, requires = "entry")]
    pub(crate) prefix: bool,
    /// Attach this host to the network if necessary. It stays attached
    #[arg(long)]
    pub(crate) attach: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct GetArgs {
    /// Name or id of the network
    pub(crate) network: NetworkId,
    /// Name of the table
    pub(crate) table: TableName,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Print the bytes of one value, also of a record and also to a terminal
    #[arg(long, requires = "entry", conflicts_with_all = ["prefix", "output"])]
    pub(crate) raw: bool,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PutArgs {
    /// Name or id of the network. An unknown name creates a network that has only tables
    pub(crate) network: NetworkId,
    /// Name of the table. It exists as soon as it has an entry
    pub(crate) table: TableName,
    /// Key of the entry, 1 to 255 bytes
    #[arg(value_name = "KEY")]
    pub(crate) entry: Key,
    /// The value, at most 64 KiB. Without it, or with -, all bytes of standard input. Put -- before a value that begins with -
    #[arg(allow_negative_numbers = true)]
    pub(crate) value: Option<OsString>,
    /// Let this host own the entry: it is hidden while the host is down, and ends when the host leaves the network
    #[arg(long)]
    pub(crate) owned: bool,
    /// Make the entry lasting, also if it exists and a host owns it
    #[arg(long, conflicts_with = "owned")]
    pub(crate) lasting: bool,
    /// Name the kind like the library: `stored` is an owned entry that all hosts store, and `cluster-owned` a lasting one
    #[arg(long, value_name = "OPTION", value_parser = ["stored", "cluster-owned"], conflicts_with_all = ["owned", "lasting"])]
    pub(crate) table_option: Option<String>,
    /// Remove the entry after this time, such as 30s, unless it is written again
    #[arg(long, value_name = "DURATION")]
    pub(crate) ttl: Option<Ttl>,
    /// Only create the entry; fail if this host has one with the key
    #[arg(long, conflicts_with = "if_version")]
    pub(crate) if_absent: bool,
    /// Only replace the entry if it has this version, which -o json shows. It keeps its expiry, unless --ttl sets one
    #[arg(long, value_name = "VERSION")]
    pub(crate) if_version: Option<VersionTag>,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    /// Change a table of the agent itself. This can cut off containers
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

#[derive(Clone, Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("entries").args(["entry", "all"]).required(true))]
#[command(override_usage = "networkdb table rm [OPTIONS] <NETWORK> <TABLE> <KEY|--all>")]
pub(crate) struct RmArgs {
    /// Name or id of the network
    pub(crate) network: NetworkId,
    /// Name of the table
    pub(crate) table: TableName,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    /// Delete all entries of the table
    #[arg(long, conflicts_with = "prefix")]
    pub(crate) all: bool,
    /// Only delete the entry if it has this version, which -o json shows
    #[arg(long, value_name = "VERSION", conflicts_with_all = ["prefix", "all"])]
    pub(crate) if_version: Option<VersionTag>,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    /// Change a table of the agent itself. This can cut off containers
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// Name or id of the network
    pub(crate) network: NetworkId,
    /// Name of the table [default: all tables]
    pub(crate) table: Option<TableName>,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    /// First print the entries that exist, so that no change is missed
    #[arg(long)]
    pub(crate) existing: bool,
    #[command(flatten)]
    pub(crate) common: CommonArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DetachArgs {
    /// Name or id of the network
    pub(crate) network: NetworkId,
    /// Detach although that cuts off containers or services, or discards the only copy of lasting entries
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ExportArgs {
    /// Name or id of the network [default: all networks of the cluster]
    pub(crate) network: Option<NetworkId>,
    /// Name of the table [default: all tables]
    pub(crate) table: Option<TableName>,
    /// Attach this host to networks if necessary. It stays attached to those with lasting entries
    #[arg(long)]
    pub(crate) attach: bool,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// The file, or - for standard input
    pub(crate) file: PathBuf,
    /// The network for the entries. From a file of `table export`, import only this network
    pub(crate) network: Option<NetworkId>,
    /// The table for the entries. From a file of `table export`, import only this table
    pub(crate) table: Option<TableName>,
    /// Also change the keys that exist
    #[arg(long)]
    pub(crate) replace: bool,
    /// Format of the file [default: recognized by its content]
    #[arg(long)]
    pub(crate) format: Option<ImportFormat>,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
}

/// Format of a file with entries.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub(crate) enum ImportFormat {
    Export,
    Env,
    Json,
    Etcd,
    Consul,
}

impl PutArgs {
    /// Returns the arguments of the same command with its value on standard input, for the agent of this host.
    pub(crate) fn words_without_value(&self) -> Vec<String> {
        let flags = [
            ("--owned", self.owned),
            ("--lasting", self.lasting),
            ("--if-absent", self.if_absent),
            ("--force", self.force),
            ("--output=json", self.common.output == OutputFormat::Json),
        ];
        let flags = flags.into_iter().filter(|it| it.1).map(|it| it.0);
        let options = [
            self.table_option
                .as_ref()
                .map(|it| format!("--table-option={it}")),
            self.ttl.map(|it| format!("--ttl={it}")),
            self.if_version.map(|it| format!("--if-version={it}")),
            self.wait.seen_by.map(|it| format!("--seen-by={it}")),
            self.wait.timeout.map(|it| format!("--timeout={it}")),
        ];
        let flags = flags.chain(options.iter().flatten().map(String::as_str));
        let place = [
            self.network.as_str(),
            self.table.as_str(),
            self.entry.as_str(),
        ];
        let words = ["table", "put"].into_iter().chain(flags).chain(["--"]);
        words.chain(place).chain(["-"]).map(str::to_owned).collect()
    }
}
