//! Command line: the commands and arguments of Docker's program, and additional flags.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Parser, Subcommand, ValueEnum, value_parser};
use networkdb::internal::node::GOSSIP_PORT;

/// Longest time in an argument: a day.
const SECONDS_MAX: u64 = 86_400;

/// Tests a cluster of network databases through their diagnostic servers, as Docker's program of that name does.
///
/// Log lines go to stderr. Exit codes: 0 success, 1 failure or wrong usage.
#[derive(Debug, Parser)]
#[command(name = "networkdb-test", version)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) mode: Mode,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Mode {
    /// Runs a node of the cluster under test until SIGTERM or Ctrl-C
    ///
    /// The environment variable TASK_ID sets the name of the node. Gossip is not encrypted and the diagnostic server has no
    /// access control, so use it on test networks only. Prints one line per listener on stdout.
    Server(ServerArgs),
    /// Sends commands to all servers of a service, the addresses of the name tasks.SERVICE
    Client(ClientArgs),
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ServerArgs {
    /// Port of the diagnostic server, which listens on all addresses; 0 for any free port
    pub(crate) port: u16,
    /// Address of the gossip sockets; default: first IPv4 address of eth0. If it is a loopback address, the diagnostic server
    /// listens on it, too
    #[arg(long, value_name = "IP")]
    pub(crate) bind_addr: Option<IpAddr>,
    /// Port of the gossip sockets; 0 for any free port
    #[arg(long, value_name = "PORT", default_value_t = GOSSIP_PORT)]
    pub(crate) bind_port: u16,
    /// Directory for the node's state, with which it resumes after a crash
    #[arg(long, value_name = "DIR")]
    pub(crate) state_dir: Option<PathBuf>,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ClientArgs {
    #[command(subcommand)]
    pub(crate) command: Command,
    #[command(flatten)]
    pub(crate) options: Options,
}

/// Flags that are allowed before the command and after its arguments.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Options {
    /// Time for which the tables must not change after they have converged: 500ms, 10s, 2m
    #[arg(long, global = true, value_name = "TIME", default_value = "1s", value_parser = duration)]
    pub(crate) hold: Duration,
    /// Timeout for tables to converge, for servers to become ready and for each answer
    #[arg(long, global = true, value_name = "TIME", default_value = "3m", value_parser = duration)]
    pub(crate) timeout: Duration,
    /// Hosts file to resolve tasks.SERVICE with, before the system's resolver; format of /etc/hosts
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) hosts: Option<PathBuf>,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Command {
    /// Waits until all servers are ready
    Ready(Service),
    /// Joins each server to all others
    Join(Service),
    /// Makes all servers leave the cluster; their processes keep running
    Leave(Service),
    /// Checks the number of cluster members that each server lists
    ClusterPeers(ClusterPeers),
    /// Attaches all servers to a network
    JoinNetwork(OnNetwork),
    /// Detaches all servers from a network
    LeaveNetwork(OnNetwork),
    /// Checks the number of nodes of a network that each server lists
    NetworkPeers(NetworkPeers),
    /// Checks the length of the broadcast queue of each server
    NetworkStatsQueue(Queue),
    #[command(flatten)]
    Write(WriteCommand),
    /// Sleeps for an hour
    Debug(Ignored),
    /// Fails
    Fail(Ignored),
}

/// Commands that write, and then wait until all servers show the expected entries.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum WriteCommand {
    /// Writes keys on several servers at once; all servers must show all keys
    WriteKeys(Keys),
    /// Deletes the keys of write-keys; no server may show a key
    DeleteKeys(Keys),
    /// Writes a key every 100 ms on several servers; tables and watches of all servers must show all keys
    WriteUniqueKeys(Timed),
    /// Repeatedly writes a key and deletes it after 100 ms; tables and watches must be empty at the end
    WriteDeleteUniqueKeys(Timed),
    /// Like write-delete-unique-keys, but leaves the network and joins it again after each key
    WriteDeleteLeaveJoin(Timed),
    /// Like write-delete-unique-keys; then the writers leave the network and join it again
    WriteDeleteWaitLeaveJoin(Timed),
    /// Like write-unique-keys; then the writers leave the network, which removes their keys
    WriteWaitLeave(Timed),
    /// Like write-unique-keys; then some writers leave the network and join it again, which removes their keys
    WriteWaitLeaveJoin(Leavers),
}

/// The servers of a service.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Service {
    /// Name of the service; tasks.SERVICE resolves to its servers
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) service: String,
    /// Port of their diagnostic servers
    #[arg(value_parser = value_parser!(u16).range(1..))]
    pub(crate) port: u16,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ClusterPeers {
    #[command(flatten)]
    pub(crate) service: Service,
    #[command(flatten)]
    pub(crate) check: PeerCheck,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct NetworkPeers {
    #[command(flatten)]
    pub(crate) at: OnNetwork,
    #[command(flatten)]
    pub(crate) check: PeerCheck,
}

/// Expected number of nodes, and number of attempts.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct PeerCheck {
    /// Expected number of nodes
    pub(crate) expected: u64,
    /// Number of attempts, one second apart
    #[arg(value_parser = value_parser!(u32).range(1..))]
    pub(crate) retries: u32,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct OnNetwork {
    #[command(flatten)]
    pub(crate) service: Service,
    /// The network
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) network: String,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Queue {
    #[command(flatten)]
    pub(crate) at: OnNetwork,
    /// Lower than (lt) or greater than (gt) the limit; equal lengths are valid in both cases
    pub(crate) side: Side,
    /// The limit
    #[arg(value_name = "N")]
    pub(crate) limit: u64,
}

/// A side of a limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(crate) enum Side {
    Lt,
    Gt,
}

/// A table and the number of its writers.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Writers {
    #[command(flatten)]
    pub(crate) at: OnNetwork,
    /// The table
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) table: String,
    /// Number of servers that write
    #[arg(value_parser = value_parser!(u32).range(1..))]
    pub(crate) writers: u32,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Keys {
    #[command(flatten)]
    pub(crate) writers: Writers,
    /// Number of keys per server
    #[arg(value_parser = value_parser!(u64).range(1..=10_000_000))]
    pub(crate) keys: u64,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Timed {
    #[command(flatten)]
    pub(crate) writers: Writers,
    /// Seconds of writing
    #[arg(value_parser = value_parser!(u64).range(1..=SECONDS_MAX))]
    pub(crate) seconds: u64,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Leavers {
    #[command(flatten)]
    pub(crate) timed: Timed,
    /// Number of servers that leave
    pub(crate) leavers: u32,
}

/// Arguments that Docker's program accepts and ignores.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Ignored {
    #[arg(hide = true)]
    pub(crate) ignored: Vec<String>,
}

/// Parses a time in the format of Go, such as `500ms`, `1.5h` or `2m30s`.
fn duration(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if time > Duration::from_secs(SECONDS_MAX) {
        return Err("longer than a day".to_owned());
    }
    Ok(time)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn arguments_are_well_formed() {
        Args::command().debug_assert();
    }

    #[test]
    fn durations_have_the_format_of_go() {
        for (text, millis) in [
            ("500ms", 500),
            ("1.5h", 5_400_000),
            ("2m30s", 150_000),
            ("0s", 0),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)));
        }
        for text in ["", "10", "s", "-1s", "1441m", "99999999999999999999s"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn flags_are_allowed_before_and_after_the_command() {
        for line in [
            "networkdb-test client --hold 2m --hosts f ready testdb 8000",
            "networkdb-test client ready testdb 8000 --hosts=f --hold=2m",
        ] {
            let args = Args::try_parse_from(line.split(' ')).unwrap();
            let Mode::Client(args) = args.mode else {
                panic!("{line} is the client");
            };
            assert_eq!(args.options.hold, Duration::from_secs(120));
            assert_eq!(args.options.timeout, Duration::from_secs(180));
            assert_eq!(args.options.hosts, Some("f".into()));
        }
    }
}
