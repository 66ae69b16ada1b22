//! `networkdb table import`. It checks the whole file and finds its networks before it changes anything.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use base::quote::{abridged, shell_word};
use daemon::process::{print_error, unix_time};
use diagnostic::api::{Base64, Ttl};
use diagnostic::{Client, Method};
use networkdb::{Key, NetworkId};
use serde::{Deserialize, Serialize};

use super::formats::{self, Item, Place};
use super::network::Network;
use super::read::Table;
use super::write::copy;
use super::{Failure, Keys};
use crate::commands::args::tables::ImportArgs;
use crate::commands::input::read_text;

/// Largest file.
const FILE_BYTES_MAX: usize = 1 << 30;
/// Size of the keys and values at which a batch ends. In JSON they stay below the 16 MiB that the agent accepts.
const BATCH_BYTES: usize = 2 << 20;
/// Largest number of writes that the agent accepts in a batch.
const BATCH_WRITES: usize = 10_000;
/// Maximum number of tables that a refusal names.
const NAMED_MAX: usize = 10;

#[derive(Serialize)]
struct Batch<'a> {
    writes: Vec<BatchWrite<'a>>,
}

#[derive(Serialize)]
struct BatchWrite<'a> {
    op: &'static str,
    key: &'a Key,
    value: Base64,
    lasting: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<f64>,
}

#[derive(Deserialize)]
struct Results {
    results: Vec<Outcome>,
}

#[derive(Deserialize)]
struct Outcome {
    problem: Option<Refusal>,
}

#[derive(Deserialize)]
struct Refusal {
    #[serde(rename = "type")]
    kind: String,
    detail: String,
}

/// Numbers of the entries of the file, by what has happened to them.
#[derive(Debug, Default)]
struct Counts {
    written: usize,
    existing: usize,
    owned: usize,
    expired: usize,
}

/// Writes the entries of a file.
pub(super) async fn run(client: &Client, args: &ImportArgs) -> Result<(), Failure> {
    let refused = |reason: String| {
        let file = shell_word(&args.file.to_string_lossy());
        Failure::Refused(format!("nothing was imported from {file}: {reason}"))
    };
    let text = read_text(&args.file, FILE_BYTES_MAX).map_err(|it| refused(it.to_string()))?;
    let (items, warning) = formats::parse(&text, args.format).map_err(refused)?;
    drop(text);
    let mut counts = Counts::default();
    let mut tables = Vec::new();
    for (place, mut items) in by_table(items, args).map_err(refused)? {
        counts.owned += items.extract_if(.., |it| it.is_owned).count();
        counts.expired += items.extract_if(.., |it| it.has_expired()).count();
        let network = find(client, &place).await?;
        check(&network, &place, &items, args.table.is_some()).map_err(refused)?;
        tables.extend((!items.is_empty()).then_some((network, place.table, items)));
    }
    let mut done = Ok(());
    for (network, name, items) in &tables {
        done = match Table::open(network.clone(), name, true).await {
            Ok(table) => write_table(&table, items, args.replace, &mut counts).await,
            Err(failure) => Err(failure),
        };
        if done.is_err() {
            break;
        }
    }
    if let Some(warning) = warning {
        print_error(&format!("warning: {warning}"));
    }
    counts.print()?;
    done
}

/// Sorts the entries into their tables. The arguments name the table, or select among those of an export.
fn by_table(items: Vec<Item>, args: &ImportArgs) -> Result<BTreeMap<Place, Vec<Item>>, String> {
    let named = args.network.clone().zip(args.table.clone());
    let named = named.map(|(network, table)| Place {
        network,
        network_id: None,
        table,
    });
    let mut tables = BTreeMap::<Place, Vec<Item>>::new();
    for mut item in items {
        let place = item.place.take().or_else(|| named.clone());
        let place = place.ok_or("it names no table, so add NETWORK and TABLE to the command")?;
        tables.entry(place).or_default().push(item);
    }
    let is_selected = |it: &Place| {
        let is_network =
            |only: &NetworkId| *only == it.network || Some(only) == it.network_id.as_ref();
        args.network.as_ref().is_none_or(is_network)
            && args.table.as_ref().is_none_or(|only| *only == it.table)
    };
    if !tables.is_empty() && !tables.keys().any(is_selected) {
        let name = |it: &Place| {
            [it.network.as_str(), it.table.as_str()]
                .map(shell_word)
                .join(" ")
        };
        let names = abridged(tables.keys().map(name), NAMED_MAX);
        return Err(format!("it has only other tables: {names}"));
    }
    tables.retain(|place, _| is_selected(place));
    Ok(tables)
}

/// Finds the network of a table. One for containers may have been created again under another id.
async fn find<'a>(client: &'a Client, place: &Place) -> Result<Network<'a>, Failure> {
    if let Some(id) = &place.network_id {
        let mut network = Network::find(client, id).await?;
        if network.is_defined {
            network.name = shell_word(place.network.as_str());
            return Ok(network);
        }
    }
    Network::find(client, &place.network).await
}

/// Refuses what the agent would refuse, or would put in the wrong place. `is_named` is true if the command names the table.
fn check(
    network: &Network<'_>,
    place: &Place,
    items: &[Item],
    is_named: bool,
) -> Result<(), String> {
    let (name, table) = (&network.name, shell_word(place.table.as_str()));
    place.table.lasting().map_err(|it| it.to_string())?;
    if place.network_id.is_some() && !network.is_defined && !items.is_empty() {
        return Err(format!(
            "network {name} was one for containers; define it first, for example with `networkdb apply`"
        ));
    }
    let is_reserved = |it: &Item| place.table.is_reserved(&network.id, it.key.as_str());
    if items.iter().any(is_reserved) || is_named && place.table.is_read_by_agents(&network.id) {
        return Err(format!(
            "table {table} of network {name} belongs to the agent"
        ));
    }
    match items.iter().find(|it| it.ttl() > Some(Ttl::MAX)) {
        Some(item) => Err(format!(
            "key {} expires in more than ten years",
            shell_word(item.key.as_str())
        )),
        None => Ok(()),
    }
}

async fn write_table(
    table: &Table<'_>,
    items: &[Item],
    may_replace: bool,
    counts: &mut Counts,
) -> Result<(), Failure> {
    let hidden = match may_replace {
        true => BTreeSet::new(),
        false => table.hidden_keys(&Keys::Prefix(String::new())).await?,
    };
    if let Some(doubt) = table.replica.doubt {
        print_error(&format!("warning: {doubt}"));
    }
    let mut last = None;
    let mut items = items.iter().peekable();
    while items.peek().is_some() {
        let (mut writes, mut bytes) = (Vec::new(), 0);
        while writes.len() < BATCH_WRITES
            && bytes < BATCH_BYTES
            && let Some(item) = items.next()
        {
            if item.has_expired() {
                counts.expired += 1;
            } else if hidden.contains(&item.key) {
                counts.existing += 1;
            } else {
                bytes += item.key.as_str().len() + item.value.len();
                writes.push(item.write(may_replace));
            }
        }
        last = send(table, Batch { writes }, counts).await?.or(last);
    }
    if let Some(key) = last {
        copy(table, key).await?;
    }
    Ok(())
}

/// Sends a batch. Returns the last key that was written.
async fn send<'a>(
    table: &Table<'_>,
    batch: Batch<'a>,
    counts: &mut Counts,
) -> Result<Option<&'a Key>, Failure> {
    let path = ["tables", table.name.as_str(), "batch"];
    let call = table.network.call::<Results>(Method::POST, &path);
    let results = table.network.client.call(&call.with_body(&batch)).await?;
    let (mut last, mut refusal) = (None, None);
    for (write, outcome) in batch.writes.iter().zip(results.results) {
        match outcome.problem {
            None => (counts.written, last) = (counts.written + 1, Some(write.key)),
            Some(problem) if problem.kind.ends_with(":exists") => counts.existing += 1,
            Some(problem) => refusal = refusal.or(Some(problem.detail)),
        }
    }
    refusal.map_or(Ok(last), |reason| {
        Err(Failure::Refused(format!(
            "the import is incomplete: {reason}; when that is mended, run it again"
        )))
    })
}

impl Item {
    fn ttl(&self) -> Option<Duration> {
        let left = self.expires?.duration_since(UNIX_EPOCH + unix_time());
        Some(left.unwrap_or_default())
    }

    fn has_expired(&self) -> bool {
        self.ttl() == Some(Duration::ZERO)
    }

    fn write(&self, may_replace: bool) -> BatchWrite<'_> {
        BatchWrite {
            op: if may_replace { "put" } else { "create" },
            key: &self.key,
            value: Base64(self.value.clone()),
            lasting: true,
            ttl: self.ttl().map(|it| it.as_secs_f64().max(0.001)),
        }
    }
}

impl Counts {
    fn print(&self) -> io::Result<()> {
        for (count, what) in [
            (
                self.existing,
                "keys that exist, which --replace would overwrite",
            ),
            (self.owned, "owned entries, which only their owners write"),
            (self.expired, "expired entries"),
        ] {
            if count > 0 {
                print_error(&format!("skipped {what}: {count}"));
            }
        }
        writeln!(io::stdout(), "imported entries: {}", self.written)
    }
}
