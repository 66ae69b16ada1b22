//! The name server with sockets on the loopback device. The tests play the container and its engine.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};

use rustix::net::{AddressFamily, SocketType, socket};
use simple_dns::TYPE;

use super::*;
use crate::dns::testing::{SOON, answer_to, query_of, summary};
use crate::dns::{Origin, Source};

const NETWORK: &str = "0123";

/// A container, and the name server of its engine.
struct Bed {
    server: NameServer,
    udp: UdpSocket,
    tcp: TcpListener,
    client: UdpSocket,
    engine: (UdpSocket, TcpListener),
    relay: UdpSocket,
}

impl Bed {
    /// Creates a container with an engine. It is internal, so that no query leaves this machine.
    fn new() -> Self {
        let (udp, tcp) = bind_both();
        let (client, relay, engine) = (bind(), bind(), bind_both());
        client.connect(udp.local_addr().unwrap()).unwrap();
        relay.connect(engine.0.local_addr().unwrap()).unwrap();
        let mut bed = Self {
            server: NameServer::default(),
            udp,
            tcp,
            client,
            engine,
            relay,
        };
        bed.fill("10.0.1.5 web");
        bed
    }

    /// Puts all entries, in the order of their keys.
    fn fill(&mut self, names: &str) {
        self.set_address(Ipv4Addr::LOCALHOST);
        self.set_zone(names);
        self.server.put(&self.sockets(NETWORK));
    }

    fn sockets(&self, networks: &str) -> Entry {
        let descriptors = vec![
            self.udp.try_clone().unwrap().into(),
            self.tcp.try_clone().unwrap().into(),
            self.relay.try_clone().unwrap().into(),
        ];
        entry(
            CONTAINERS,
            "1",
            &format!("internal {networks}"),
            descriptors,
        )
    }

    fn set_zone(&mut self, names: &str) {
        let file = file_of(names).unwrap().into();
        self.server.put(&entry(ZONES, NETWORK, "app", vec![file]));
    }

    fn set_address(&mut self, address: Ipv4Addr) {
        let kinds = [SocketType::STREAM, SocketType::DGRAM];
        let sockets = kinds.map(|kind| socket(AddressFamily::INET, kind, None).unwrap());
        let text = format!("{NETWORK}={address} /path");
        self.server.put(&entry(ENGINES, "1", &text, sockets.into()));
    }

    fn send(&self, id: u16, name: &str) {
        self.client.send(&query_of(id, name, TYPE::A)).unwrap();
    }

    fn receive(&self) -> String {
        summary(&receive(&self.client).0)
    }

    /// Answers the next query that the engine gets over UDP.
    fn answer_as_engine(&self, last: u8) {
        let (query, from) = receive(&self.engine.0);
        self.engine
            .0
            .send_to(&answer_to(&query, last), from)
            .unwrap();
    }

    /// Opens a connection, and sends queries with the ids 1, 2 and so on.
    fn connect(&self, names: &[&str]) -> TcpStream {
        let mut stream = TcpStream::connect(self.tcp.local_addr().unwrap()).unwrap();
        for (id, name) in (1..).zip(names) {
            write(&mut stream, &query_of(id, name, TYPE::A));
        }
        stream
    }
}

#[test]
fn container_without_an_engine_finds_only_the_names_of_its_networks() {
    let mut bed = Bed::new();
    for (networks, expected) in [(NETWORK, "1 10.0.1.5"), ("", "1 NameError")] {
        let mut sockets = bed.sockets(networks);
        sockets.descriptors.pop();
        bed.server.put(&sockets);
        bed.send(1, "web");
        assert_eq!(bed.receive(), expected);
        assert_eq!(summary(&read(&mut bed.connect(&["web"]))), expected);
    }
}

#[test]
fn unknown_names_reach_the_engine_over_the_same_protocol() {
    let mut bed = Bed::new();
    bed.send(7, "other");
    bed.answer_as_engine(1);
    assert_eq!(bed.receive(), "7 192.0.2.1");
    for last in 2..5 {
        let mut stream = bed.connect(&["other"]);
        let mut relayed = bed.engine.1.accept().unwrap().0;
        let query = read(&mut relayed);
        write(&mut relayed, &answer_to(&query, last));
        assert_eq!(summary(&read(&mut stream)), format!("1 192.0.2.{last}"));
    }
    let counts: BTreeMap<String, u64> = bed.server.probe().unwrap().into_iter().collect();
    let names = ["dns/containers", "dns/queries/engine", "dns/queries/local"];
    assert_eq!(names.map(|name| counts[name]), [1, 4, 0]);
}

#[test]
fn slow_query_over_tcp_delays_no_other() {
    let bed = Bed::new();
    let mut stream = bed.connect(&["slow"]);
    let mut relayed = bed.engine.1.accept().unwrap().0;
    write(&mut stream, &query_of(2, "web", TYPE::A));
    write(&mut stream, &query_of(3, "other", TYPE::A));
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(summary(&read(&mut stream)), "2 10.0.1.5");
    bed.answer_as_engine(3);
    assert_eq!(summary(&read(&mut stream)), "3 192.0.2.3");
    let query = read(&mut relayed);
    write(&mut relayed, &answer_to(&query, 1));
    assert_eq!(summary(&read(&mut stream)), "1 192.0.2.1");
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

#[test]
fn truncated_answer_is_not_passed_on_over_tcp() {
    let bed = Bed::new();
    let _slow = bed.connect(&["slow"]);
    let mut first = bed.engine.1.accept().unwrap().0;
    let mut stream = bed.connect(&["large"]);
    let (query, from) = receive(&bed.engine.0);
    let mut truncated = answer_to(&query, 1);
    truncated[2] |= 2;
    bed.engine.0.send_to(&truncated, from).unwrap();
    // The relay has read it when a later answer has passed.
    bed.send(7, "other");
    bed.answer_as_engine(7);
    assert_eq!(bed.receive(), "7 192.0.2.7");
    let query = read(&mut first);
    write(&mut first, &answer_to(&query, 2));
    let mut second = bed.engine.1.accept().unwrap().0;
    let query = read(&mut second);
    write(&mut second, &answer_to(&query, 3));
    assert_eq!(summary(&read(&mut stream)), "1 192.0.2.3");
}

#[test]
fn open_query_is_answered_when_its_name_appears_and_the_next_one_is_not_lost() {
    let mut bed = Bed::new();
    bed.send(1, "new");
    let (first, from) = receive(&bed.engine.0);
    bed.set_zone("10.0.1.6 new");
    assert_eq!(bed.receive(), "1 10.0.1.6");
    bed.send(2, "other");
    bed.engine.0.send_to(&answer_to(&first, 1), from).unwrap();
    bed.answer_as_engine(2);
    assert_eq!(bed.receive(), "2 192.0.2.2");
}

#[test]
fn new_version_answers_the_queries_of_the_old_one() {
    let mut bed = Bed::new();
    bed.send(1, "ended");
    let (ended, from) = receive(&bed.engine.0);
    bed.set_zone("10.0.1.6 ended");
    assert_eq!(bed.receive(), "1 10.0.1.6");
    bed.send(2, "other");
    receive(&bed.engine.0);
    let left = bed.server.stop();
    bed.send(3, "web");
    bed.server = NameServer::default();
    bed.fill("10.0.1.5 web");
    assert_eq!(bed.receive(), "3 10.0.1.5");
    left.iter().for_each(|entry| bed.server.put(entry));
    // The late answer has the id that the new version has given to another query.
    let (other, _) = receive(&bed.engine.0);
    assert_eq!(other[..2], ended[..2]);
    for answer in [answer_to(&ended, 1), answer_to(&other, 2)] {
        bed.engine.0.send_to(&answer, from).unwrap();
    }
    assert_eq!(bed.receive(), "2 192.0.2.2");
}

#[test]
fn view_counts_while_its_entry_exists() {
    let mut bed = Bed::new();
    let source = Source {
        links: BTreeMap::new(),
        names: Origin::Engine(["web".to_owned()].into()),
    };
    let networks = vec![source];
    let view = file_of(
        &serde_json::to_string(&View {
            networks,
            ..View::default()
        })
        .unwrap(),
    );
    let view = entry(VIEWS, "1", "", vec![view.unwrap().into()]);
    bed.server.put(&view);
    bed.send(1, "web");
    bed.answer_as_engine(1);
    assert_eq!(bed.receive(), "1 192.0.2.1");
    bed.server.remove(&view.key);
    bed.send(2, "web");
    assert_eq!(bed.receive(), "2 10.0.1.5");
}

#[test]
fn container_without_an_upstream_finds_no_outside_names() {
    let mut bed = Bed::new();
    let mut sockets = bed.sockets(NETWORK);
    sockets.descriptors.pop();
    bed.server.put(&sockets);
    // A query that is forwarded stays on this machine, and gets no answer.
    let view = View {
        has_way_out: true,
        has_no_upstream: true,
        upstream: vec![Ipv4Addr::new(127, 0, 61, 53).into()],
        ..View::default()
    };
    let view = file_of(&serde_json::to_string(&view).unwrap()).unwrap();
    bed.server.put(&entry(VIEWS, "1", "", vec![view.into()]));
    bed.send(1, "other");
    assert_eq!(bed.receive(), "1 NameError");
    bed.send(2, "web");
    assert_eq!(bed.receive(), "2 10.0.1.5");
}

#[test]
fn names_of_a_network_end_with_the_address_in_it() {
    let mut bed = Bed::new();
    // The route to this address has the source 127.0.0.1.
    bed.set_address(Ipv4Addr::new(127, 0, 0, 2));
    bed.send(1, "web");
    bed.answer_as_engine(1);
    assert_eq!(bed.receive(), "1 192.0.2.1");
}

#[test]
fn query_fails_at_once_if_the_engine_has_ended() {
    let mut bed = Bed::new();
    bed.engine = bind_both();
    bed.send(1, "other");
    assert_eq!(bed.receive(), "1 ServerFailure");
    assert_eq!(
        summary(&read(&mut bed.connect(&["other"]))),
        "1 ServerFailure"
    );
    let counts: BTreeMap<String, u64> = bed.server.probe().unwrap().into_iter().collect();
    assert_eq!(counts["dns/queries/failed"], 2);
}

#[test]
fn probe_fails_while_the_thread_is_blocked() {
    let mut bed = Bed::new();
    let (unblock, blocked) = mpsc::channel::<()>();
    let (begin, begun) = mpsc::channel();
    bed.server.runtime.as_ref().unwrap().spawn(async move {
        begin.send(()).unwrap();
        blocked.recv()
    });
    begun.recv().unwrap();
    let error = bed.server.probe().unwrap_err();
    assert_eq!(error.to_string(), "the name server does not respond");
    drop(unblock);
}

#[test]
fn entries_of_a_broken_agent_change_nothing() {
    let mut bed = Bed::new();
    for kind in [CONTAINERS, ENGINES, VIEWS, ZONES, LEFT] {
        for descriptors in [vec![], vec![file_of("\u{1}").unwrap().into()]] {
            bed.server.put(&entry(kind, "1", "\u{1}", descriptors));
        }
    }
    bed.send(1, "web");
    assert_eq!(bed.receive(), "1 10.0.1.5");
    for kind in [CONTAINERS, ENGINES] {
        bed.server.remove(&format!("{kind}1"));
    }
    assert!(bed.server.containers.is_empty());
}

fn entry(kind: &str, name: &str, text: &str, descriptors: Vec<OwnedFd>) -> Entry {
    Entry {
        key: format!("{kind}{name}"),
        text: text.to_owned(),
        descriptors,
    }
}

fn bind() -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    socket
}

/// Returns sockets for UDP and TCP with the same port.
fn bind_both() -> (UdpSocket, TcpListener) {
    loop {
        let udp = bind();
        if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()) {
            // The limit applies to `accept`.
            let limit = rustix::net::sockopt::Timeout::Recv;
            rustix::net::sockopt::set_socket_timeout(&tcp, limit, Some(SOON)).unwrap();
            return (udp, tcp);
        }
    }
}

fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut buffer = [0; 512];
    let (length, from) = socket.recv_from(&mut buffer).unwrap();
    (buffer[..length].to_vec(), from)
}

fn write(stream: &mut TcpStream, message: &[u8]) {
    let length = u16::try_from(message.len()).unwrap().to_be_bytes();
    stream.write_all(&[&length, message].concat()).unwrap();
}

fn read(stream: &mut TcpStream) -> Vec<u8> {
    stream.set_read_timeout(Some(SOON)).unwrap();
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message).unwrap();
    message
}
