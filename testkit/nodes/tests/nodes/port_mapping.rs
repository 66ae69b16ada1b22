//! Nodes behind port mappings, which forward as Docker's proxy does.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use networkdb::{Builder, Db, GossipKey, Keyring};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::node::DEADLINE;
use super::operating::{table, until};

/// The address of the mappings. No node listens there.
const OUTER: Ipv4Addr = Ipv4Addr::new(127, 0, 79, 46);

/// Starts a node that the others reach only through a mapping. Returns it with the address of that mapping.
async fn start_mapped(builder: Builder) -> io::Result<(Db, SocketAddr)> {
    let (listener, socket) = loop {
        let listener = TcpListener::bind((OUTER, 0)).await?;
        if let Ok(socket) = UdpSocket::bind(listener.local_addr()?).await {
            break (listener, socket);
        }
    };
    let outer = listener.local_addr()?;
    let builder = builder.advertise(outer.ip()).advertise_port(outer.port());
    let db = builder.start().await.map_err(io::Error::other)?;
    let inner = db.clone().into_node().gossip_addr();
    tokio::spawn(forward_tcp(listener, inner));
    tokio::spawn(forward_udp(Arc::new(socket), inner));
    Ok((db, outer))
}

async fn forward_tcp(listener: TcpListener, inner: SocketAddr) -> io::Result<()> {
    loop {
        let (mut client, _) = listener.accept().await?;
        let mut server = TcpStream::connect(inner).await?;
        tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
    }
}

/// Gives each client a socket of its own, so the node sees none of their addresses.
async fn forward_udp(outer: Arc<UdpSocket>, inner: SocketAddr) -> io::Result<()> {
    let mut flows = BTreeMap::<SocketAddr, Arc<UdpSocket>>::new();
    let mut buffer = vec![0; 65_536];
    loop {
        let (bytes, client) = outer.recv_from(&mut buffer).await?;
        let flow = match flows.get(&client) {
            Some(flow) => Arc::clone(flow),
            None => {
                let flow = Arc::new(UdpSocket::bind((OUTER, 0)).await?);
                tokio::spawn(return_udp(Arc::clone(&flow), Arc::clone(&outer), client));
                flows.insert(client, Arc::clone(&flow));
                flow
            }
        };
        flow.send_to(&buffer[..bytes], inner).await?;
    }
}

async fn return_udp(flow: Arc<UdpSocket>, outer: Arc<UdpSocket>, to: SocketAddr) -> io::Result<()> {
    let mut buffer = vec![0; 65_536];
    loop {
        let bytes = flow.recv(&mut buffer).await?;
        outer.send_to(&buffer[..bytes], to).await?;
    }
}

#[tokio::test]
async fn nodes_behind_port_mappings_reach_each_other() {
    let builder = Db::builder().keys(Keyring::new(GossipKey::generate()));
    let mut nodes = vec![start_mapped(builder.clone()).await.unwrap()];
    let builder = builder.seeds([nodes[0].1]);
    for _ in 0..2 {
        nodes.push(start_mapped(builder.clone()).await.unwrap());
    }
    // The last two know each other only by gossip.
    for (db, _) in &nodes {
        for (other, outer) in &nodes {
            assert_eq!(other.addr(), *outer);
            until(async || db.addr_of(other.id()) == Some(*outer)).await;
        }
    }
    let mut tables = Vec::new();
    for (db, _) in &nodes {
        tables.push(table(db).await);
    }
    for (number, table) in tables.iter().enumerate() {
        // The large value needs TCP.
        for bytes in [1, 60_000] {
            let (key, value) = (format!("{number}-{bytes}"), vec![1; bytes]);
            let written = table.put(&key, &value).await.unwrap();
            written.seen_by(2, DEADLINE).await.unwrap();
        }
    }
    assert!(tables.iter().all(|table| table.len() == 6));
}

#[tokio::test]
async fn seed_without_a_port_is_tried_at_the_advertised_one() {
    let first = Db::builder().start().await.unwrap();
    let builder = Db::builder().advertise(OUTER.into());
    let builder = builder.advertise_port(first.addr().port());
    let second = builder.seeds([first.addr().ip()]).start().await.unwrap();
    assert_eq!(second.addr_of(first.id()), Some(first.addr()));
}
