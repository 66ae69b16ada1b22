//! `networkdb table put`, `rm` and `detach`.

use std::ffi::OsStr;
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;

use base::quote::{one_line, shell_word};
use daemon::api::copies::{Copies, CopyRequest};
use daemon::process::print_error;
use daemon::text::directory;
use diagnostic::api::{Base64, Deleted, Entry, Node, Peers, Seen, Tables};
use diagnostic::{Call, Client, ClientError, Method};
use libnetwork::store::COPY_TABLE;
use networkdb::internal::Config;
use networkdb::{Key, NodeName, TableName};
use overlay_sync::model::record::PEER_TABLE;
use serde::Deserialize;
use serde_json::{Value, json};

use super::network::Network;
use super::read::Table;
use super::{Failure, Keys, code, show};
use crate::commands::args::OutputFormat;
use crate::commands::args::tables::{DetachArgs, PutArgs, RmArgs, WaitArgs};

#[derive(Debug, Deserialize)]
struct Written {
    version: String,
    is_lasting: bool,
    ttl: Option<f64>,
    is_stored: bool,
}

/// Writes an entry.
pub(super) async fn put(client: &Client, args: &PutArgs) -> Result<(), Failure> {
    let value = Base64(read_value(args.value.as_deref())?.into());
    let network = Network::find(client, &args.network).await?;
    // The agent reads only the entries of its tables that hosts own.
    let is_of_agent = belongs_to_agent(&network, &args.table);
    let table = open_for_change(network, &args.table, args.force, true).await?;
    let before = match table.get(&args.entry).await {
        Ok(entry) => Some(entry),
        Err(Failure::Refused(_) | Failure::Unknown(_)) => None,
        Err(failure) => return Err(failure),
    };
    let lasting = match args.owned || is_of_agent {
        _ if args.table_option.is_some() => None,
        true => Some(false),
        false => (args.lasting || before.is_none()).then_some(true),
    };
    let me = client.call(&Node::get()).await?.id;
    let mut call = table
        .entry::<Written>(Method::PUT, &args.entry)
        .with_optional("lasting", lasting)
        .with_optional("table_option", args.table_option.as_ref())
        .with_optional("ttl", args.ttl);
    if args.if_absent || args.if_version.is_some() {
        call = call.if_version(args.if_version);
    }
    let written = client
        .call(&call.with_body(&json!({"value": value})))
        .await?;
    if let Some(before) = before {
        report_takeover(client, &before, &me, &written).await;
    }
    if is_of_agent && !args.owned {
        print_error("this host owns the entry, as in all tables of the agent");
    }
    let copies = match written.is_lasting {
        true => copy(&table, &args.entry).await?,
        false => Vec::new(),
    };
    if !written.is_stored {
        print_error(
            "warning: this agent has no state directory, so it keeps the entry only in memory",
        );
    }
    if let Some(doubt) = table.replica.doubt {
        print_error(&format!("warning: {doubt}"));
    }
    let mut json = json!({
        "key": args.entry,
        "owner": me,
        "version": written.version,
        "lasting": written.is_lasting,
        "stored": written.is_stored,
        "copies": copies,
    });
    if let Some(ttl) = written.ttl {
        json["ttl"] = ttl.into();
    }
    // Wait after `copy`, because more hosts may attach until then.
    report_seen(await_seen(&table, args).await?, &mut json);
    print(args.common.output, "OK", &json)
}

/// Says so if a write has taken an entry from another owner.
async fn report_takeover(client: &Client, before: &Entry, me: &NodeName, written: &Written) {
    let is_lasting = written.is_lasting;
    let owner = match before.is_lasting {
        true if !is_lasting => "the cluster".to_owned(),
        false if before.owner != *me => {
            shell_word(directory::load(client).await.host(before.owner.as_str()))
        }
        true | false => return,
    };
    let end = match is_lasting {
        true => "it is deleted",
        false => "this host leaves the network",
    };
    let expiry = written.ttl.map_or("", |_| "it expires or ");
    print_error(&format!(
        "the entry belonged to {owner}; now it exists until {expiry}{end}"
    ));
}

/// Waits for the hosts of `--seen-by`, and returns the number of those that have the entry.
async fn await_seen(table: &Table<'_>, args: &PutArgs) -> Result<Option<usize>, Failure> {
    if args.wait.seen_by.is_none() {
        return Ok(None);
    }
    let path = ["tables", table.name.as_str(), "seen", args.entry.as_str()];
    let call = waiting(table.network.call::<Seen>(Method::GET, &path), &args.wait);
    match table.network.client.call(&call).await {
        Ok(seen) => Ok(Some(seen.seen_by)),
        Err(error) if code(&error) == "not-seen" => Err(error.into()),
        Err(error) => Err(Failure::Unknown(format!(
            "the entry is written, but the wait for other hosts has failed: {error}"
        ))),
    }
}

/// Waits until the other copies have stored a lasting entry, and returns their node ids.
pub(super) async fn copy(table: &Table<'_>, key: &Key) -> Result<Vec<String>, Failure> {
    let request = CopyRequest {
        table: table.name.clone(),
        key: key.clone(),
    };
    let client = table.network.client;
    let call = table.network.call::<Copies>(Method::POST, &["copies"]);
    let reason = match daemon::call(client, &call.with_body(&request)).await {
        Ok(copies) => match copies.failures.filter(|_| copies.nodes.is_empty()) {
            Some(failures) => failures,
            None => return Ok(copies.nodes),
        },
        Err(error) if code(&error) == "unknown-path" => {
            let attached = Peers::get(table.network.id.as_str());
            if client.call(&attached).await?.peers.len() > 1 {
                return Ok(Vec::new());
            }
            "no other node is attached to the network".to_owned()
        }
        Err(error) => {
            let text = format!("the entry is written, but may have no other copy: {error}");
            return Err(Failure::Unknown(text));
        }
    };
    print_error(&one_line(&format!(
        "warning: no other host has confirmed a copy of the entry: {reason}"
    )));
    Ok(Vec::new())
}

/// Deletes entries.
pub(super) async fn remove(client: &Client, args: &RmArgs) -> Result<(), Failure> {
    // Refuse an empty key, so that an unset shell variable cannot empty the table.
    if args.keys.entry.as_deref() == Some("") {
        let text = "the key is empty; to delete all entries of the table, use --all";
        return Err(Failure::Usage(text.to_owned()));
    }
    let keys = Keys::of(&args.keys)?;
    let network = Network::find(client, &args.network).await?;
    let table = open_for_change(network, &args.table, args.force, args.keys.attach).await?;
    let Deleted { deleted, seen_by } = match &keys {
        Keys::One(key) => delete_one(&table, key, args).await?,
        Keys::Prefix(_) | Keys::Range(_) => delete_matching(&table, &keys, args).await?,
    };
    let mut json = json!({"deleted": deleted});
    report_seen(seen_by, &mut json);
    print(args.common.output, &deleted.to_string(), &json)
}

async fn delete_one(table: &Table<'_>, key: &Key, args: &RmArgs) -> Result<Deleted, Failure> {
    let mut call = waiting(
        table.entry::<Option<Deleted>>(Method::DELETE, key),
        &args.wait,
    );
    if args.if_version.is_some() {
        call = call.if_version(args.if_version);
    }
    match table.network.client.call(&call).await {
        Ok(deleted) => Ok(deleted.unwrap_or(Deleted {
            deleted: 1,
            seen_by: None,
        })),
        // A read shows why there is no entry.
        Err(error) if code(&error) == "unknown-entry" => {
            Err(table.get(key).await.err().unwrap_or(error.into()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Deletes the hidden and the visible entries with a prefix.
async fn delete_matching(
    table: &Table<'_>,
    keys: &Keys,
    args: &RmArgs,
) -> Result<Deleted, Failure> {
    let path = ["tables", table.name.as_str(), "entries"];
    let call = keys.select(table.network.call::<Deleted>(Method::DELETE, &path));
    let call = waiting(
        call.with_optional("all", args.all.then_some(true)),
        &args.wait,
    );
    let done = table.network.client.call(&call).await;
    if let Err(ClientError::Refused(problem)) = &done
        && let deleted @ 1.. = problem.deleted()
    {
        print_error(&format!("entries deleted so far: {deleted}"));
    }
    let done = done?;
    table.replica.check_list(done.deleted == 0)?;
    Ok(done)
}

/// Detaches the node from a network.
pub(super) async fn detach(client: &Client, args: &DetachArgs) -> Result<(), Failure> {
    let network = Network::find(client, &args.network).await?;
    let name = &network.name;
    if network.is_internal() {
        let text =
            format!("the agent needs network {name}; to leave the cluster, use `networkdb leave`");
        return Err(Failure::Refused(text));
    }
    if !network.is_attached().await? {
        let text = format!("this host is not attached to network {name}");
        return Err(Failure::Refused(text));
    }
    if !args.force && has_endpoints(&network).await? {
        return Err(Failure::Refused(format!(
            "this host has containers or services in network {name}; --force cuts them off"
        )));
    }
    let discarded = Discarded::count(&network).await?;
    let call = network.call::<()>(Method::DELETE, &[]);
    let is_last_copy = match client.call(&call).await {
        Ok(()) => false,
        Err(error) if code(&error) == "last-copy" && args.force => {
            client.call(&call.with_query("force", true)).await?;
            true
        }
        Err(ClientError::Refused(problem)) if problem.code() == "last-copy" => {
            return Err(Failure::Refused(format!(
                "{problem}; attach another host first, or discard them with --force"
            )));
        }
        Err(error) => return Err(error.into()),
    };
    print_error(&discarded.describe(name, is_last_copy));
    Ok(())
}

/// Numbers of the entries that a detach affects.
#[derive(Debug, Default)]
struct Discarded {
    /// Entries that this host owns.
    owned: usize,
    lasting: usize,
}

impl Discarded {
    async fn count(network: &Network<'_>) -> Result<Self, Failure> {
        let call = Tables::get(network.id.as_str());
        let mut discarded = Self::default();
        for table in network.client.call(&call).await?.tables {
            // A network for containers has a lasting copy of its definition.
            let is_copy = network.is_defined && table.table.as_str() == COPY_TABLE;
            discarded.lasting += table.lasting.saturating_sub(is_copy.into());
            if !belongs_to_agent(network, &table.table) {
                discarded.owned += table.own;
            }
        }
        Ok(discarded)
    }

    fn describe(&self, network: &str, is_last_copy: bool) -> String {
        let Self { owned, lasting } = self;
        let fate = match is_last_copy {
            true => "discarded, with no full copy on a host that is up",
            false => "that stay on other hosts",
        };
        format!(
            "detached this host from network {network}; its own entries, deleted on all hosts: {owned}; lasting entries {fate}: {lasting}"
        )
    }
}

/// Returns true if the node owns a record of an endpoint or a balancer.
pub(super) async fn has_endpoints(network: &Network<'_>) -> Result<bool, Failure> {
    let call = Tables::get(network.id.as_str());
    let tables = network.client.call(&call).await?.tables;
    Ok(tables
        .iter()
        .any(|it| it.table.as_str() == PEER_TABLE && it.own > 0))
}

fn belongs_to_agent(network: &Network<'_>, table: &TableName) -> bool {
    table.is_read_by_agents(&network.id)
}

/// Opens a table, unless the user may not change it.
async fn open_for_change<'a>(
    network: Network<'a>,
    name: &'a TableName,
    is_forced: bool,
    may_attach: bool,
) -> Result<Table<'a>, Failure> {
    let shown = format!(
        "table {} of network {}",
        shell_word(name.as_str()),
        network.name
    );
    if !is_forced && belongs_to_agent(&network, name) {
        return Err(Failure::Refused(format!(
            "{shown} belongs to the agent, and a change can cut off containers; use another table, or add --force"
        )));
    }
    Table::open(network, name, may_attach).await
}

/// Lets a request wait for other hosts.
fn waiting<T>(call: Call<T>, args: &WaitArgs) -> Call<T> {
    call.with_optional("seen_by", args.seen_by)
        .with_optional("timeout", args.timeout)
}

/// Adds the result of a wait to the output. Warns if there was no host to wait for.
fn report_seen(seen_by: Option<usize>, json: &mut Value) {
    if seen_by == Some(0) {
        print_error("warning: no other host is attached and up, so only this one has the change");
    }
    if let Some(seen_by) = seen_by {
        json["seen_by"] = seen_by.into();
    }
}

/// Returns the value of the argument or of standard input. Checks its size before anything changes.
fn read_value(argument: Option<&OsStr>) -> Result<Vec<u8>, Failure> {
    let bytes_max = Config::lan().value_bytes_max;
    let mut value = Vec::new();
    match argument {
        Some(text) if text != "-" => value.extend(text.as_bytes()),
        Some(_) | None => {
            if io::stdin().is_terminal() {
                print_error("type the value, then press Ctrl-D");
            }
            let read = io::stdin()
                .take(bytes_max as u64 + 1)
                .read_to_end(&mut value);
            read.map_err(|error| Failure::Refused(format!("cannot read stdin: {error}")))?;
        }
    }
    // Refuse empty input, because the command before the pipe may have failed.
    if value.is_empty() && argument.is_none() {
        let text =
            "no value: standard input is empty; to write an empty value, give '' or - as VALUE";
        return Err(Failure::Usage(text.to_owned()));
    }
    if value.len() > bytes_max {
        return Err(Failure::Refused(format!(
            "the value is larger than the limit of {bytes_max} bytes"
        )));
    }
    Ok(value)
}

fn print(format: OutputFormat, text: &str, json: &Value) -> Result<(), Failure> {
    Ok(match format {
        OutputFormat::Text => writeln!(io::stdout(), "{text}"),
        OutputFormat::Json => show::write_json(io::stdout(), json),
    }?)
}

#[cfg(test)]
mod tests {
    use overlay_sync::driver::{CONFIG_TABLE, IDLE_TABLE};
    use overlay_sync::model::record::ENDPOINT_TABLE;

    use super::*;

    #[test]
    fn database_knows_the_tables_of_the_agent() {
        let network = "app".parse().unwrap();
        let name = |text: &str| TableName::new(text).unwrap();
        let discovery = libnetwork::discovery::TABLE;
        for table in [
            IDLE_TABLE,
            PEER_TABLE,
            ENDPOINT_TABLE,
            CONFIG_TABLE,
            discovery,
        ] {
            assert!(name(table).is_read_by_agents(&network), "{table}");
        }
        assert!(name(COPY_TABLE).is_reserved(&network, "app"));
        assert!(!name("config").is_read_by_agents(&network));
    }
}
