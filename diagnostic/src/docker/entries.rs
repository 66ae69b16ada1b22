//! Endpoints that write and read entries.

use networkdb::internal::Node;
use networkdb::internal::engine::{Lookup, Tenure, Write, WriteAction};
use networkdb::{Key, NetworkId, Raw, TableName, TableOptions, WriteError};

use super::failure::Failure;
use super::params::Params;
use super::reply::Reply;

/// Usage of the endpoints that take a value.
pub(crate) const WRITE: &str = "tname=table_name&nid=network_id&key=k&value=v";
/// Usage of the endpoints that take a key.
pub(crate) const KEY: &str = "tname=table_name&nid=network_id&key=k";
/// Usage of the endpoint that takes a table.
pub(crate) const TABLE: &str = "tname=table_name&nid=network_id";

/// Largest table, in bytes of keys and values, that is copied and shown as a snapshot. A larger one is streamed.
const WHOLE_BYTES_MAX: usize = 1 << 20;

/// Network, table and key of an entry.
pub(crate) struct EntryAddress {
    pub(crate) network: NetworkId,
    pub(crate) table: TableName,
    pub(crate) key: Key,
}

impl EntryAddress {
    fn from_params(params: &Params) -> Result<Self, Failure> {
        Ok(Self {
            network: params.name("nid")?,
            table: params.name("tname")?,
            key: params.name("key")?,
        })
    }
}

/// Handles `/createentry`.
pub(crate) async fn create(db: Node, params: Params) -> Result<Reply, Failure> {
    let value = params.value()?.into();
    write(&db, &params, WriteAction::Create(value), Failure::create).await
}

/// Handles `/updateentry`.
pub(crate) async fn update(db: Node, params: Params) -> Result<Reply, Failure> {
    let value = params.value()?.into();
    write(&db, &params, WriteAction::Update(value), Failure::update).await
}

/// Handles `/deleteentry`.
pub(crate) async fn delete(db: Node, params: Params) -> Result<Reply, Failure> {
    write(&db, &params, WriteAction::Delete, Failure::delete).await
}

async fn write(
    db: &Node,
    params: &Params,
    action: WriteAction,
    failure: fn(&WriteError) -> Failure,
) -> Result<Reply, Failure> {
    let address = EntryAddress::from_params(params)?;
    let write = Write {
        network: address.network,
        table: address.table,
        key: address.key,
        action: WriteAction::Merged(Box::new(action), Tenure::IfNew(TableOptions::default())),
    };
    db.perform(write).await.map_err(|error| failure(&error))?;
    Ok(Reply::done())
}

/// Handles `/getentry`.
pub(crate) async fn get(db: Node, params: Params) -> Result<Reply, Failure> {
    let address = EntryAddress::from_params(&params)?;
    let tables = db.store().network(&address.network);
    let found = tables.and_then(|tables| {
        let table = tables.of_programs(&address.table);
        table.inspect(address.key.as_str(), |_, record| record.lookup())
    });
    let value = Failure::read(&address, found.unwrap_or(Lookup::Absent))?;
    Ok(Reply::entry(address.key, value))
}

/// Handles `/gettable`.
pub(crate) async fn table(db: Node, params: Params) -> Result<Reply, Failure> {
    let network = params.name("nid")?;
    let table = params.name("tname")?;
    let mut entries = 0;
    let mut bytes = 0;
    if let Some(tables) = db.store().network(&network) {
        tables.of_programs(&table).walk(|_, record| {
            if let Some(value) = record.value() {
                entries += 1;
                bytes += record.key().len() + value.len();
            }
        });
    }
    let table = db.merged_table::<Raw>(&network, &table);
    if bytes > WHOLE_BYTES_MAX {
        return Ok(Reply::large_table(table, entries));
    }
    let mut entries: Vec<_> = table.iter().collect();
    entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    Ok(Reply::table(entries))
}
