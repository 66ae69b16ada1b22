//! A client of etcd's gRPC interface. It has only the part of HTTP/2 (RFC 9113) that one call at a time needs.

use std::io::{BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Result, bail, ensure};
use bytes::BufMut as _;
use lab::e2e::process::SOON;
use prost::encoding::{WireType, decode_key, encode_key, encode_varint, skip_field};

use super::Client;
use super::data::Entry;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
/// The flag for the end of a stream, and for the acknowledgement of settings and pings.
const END: u8 = 1;
const END_HEADERS: u8 = 4;
const FRAME_MAX: usize = 16 << 10;
/// The window that this client grants, and the one with which each peer begins.
const WINDOWS: (u32, i64) = (1 << 30, 65_535);

/// Encodes a message of protobuf whose fields are bytes or messages.
fn message<const N: usize>(fields: [(u32, &[u8]); N]) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, bytes) in fields.into_iter().filter(|it| !it.1.is_empty()) {
        encode_key(number, WireType::LengthDelimited, &mut out);
        encode_varint(bytes.len() as u64, &mut out);
        out.extend(bytes);
    }
    out
}

fn put_request((key, value): &Entry) -> Vec<u8> {
    message([(1, key.as_bytes()), (2, value.as_bytes())])
}

/// Counts the fields with a number.
fn count_fields(mut message: &[u8], wanted: u32) -> Result<usize> {
    let mut count = 0;
    while !message.is_empty() {
        let (number, kind) = decode_key(&mut message)?;
        skip_field(
            kind,
            number,
            &mut message,
            prost::encoding::DecodeContext::default(),
        )?;
        count += usize::from(number == wanted);
    }
    Ok(count)
}

pub(super) struct Etcd {
    socket: BufReader<TcpStream>,
    stream: u32,
    /// Bytes that the server accepts on the connection, and on the stream.
    windows: [i64; 2],
    first_window: i64,
    /// Frames that are not sent yet.
    output: Vec<u8>,
    /// Data of the stream that is not read yet.
    input: Vec<u8>,
}

impl Etcd {
    pub(super) fn connect(addr: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(addr)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(SOON))?;
        let mut it = Self {
            socket: BufReader::new(socket),
            stream: 0,
            windows: [WINDOWS.1; 2],
            first_window: WINDOWS.1,
            output: b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            input: Vec::new(),
        };
        let window = WINDOWS.0.to_be_bytes();
        it.push(SETTINGS, 0, 0, &[&[0, 4], &window[..]].concat());
        it.push(WINDOW_UPDATE, 0, 0, &window);
        Ok(it)
    }

    fn push(&mut self, kind: u8, flags: u8, stream: u32, content: &[u8]) {
        self.output.put_uint(content.len() as u64, 3);
        self.output.extend([kind, flags]);
        self.output.put_u32(stream);
        self.output.extend(content);
    }

    /// Begins a call with a message. `flags` are those of its last frame.
    fn begin(&mut self, method: &str, request: &[u8], flags: u8) -> Result<()> {
        self.stream = (self.stream + 1) | 1;
        self.windows[1] = self.first_window;
        // POST and http are in the static table of HPACK, and so are the names of the other fields.
        let (mut headers, path) = (vec![0x83, 0x86], format!("/etcdserverpb.{method}"));
        for (name, value) in [
            (&[4][..], &*path),
            (&[1], "etcd"),
            (&[15, 16], "application/grpc"),
        ] {
            headers.extend([name, &[u8::try_from(value.len())?], value.as_bytes()].concat());
        }
        self.push(HEADERS, END_HEADERS, self.stream, &headers);
        let data = [
            &[0],
            &u32::try_from(request.len())?.to_be_bytes()[..],
            request,
        ]
        .concat();
        let mut rest = &data[..];
        while !rest.is_empty() {
            let room = usize::try_from(self.windows[0].min(self.windows[1])).unwrap_or(0);
            if room == 0 {
                self.receive()?;
                continue;
            }
            let (part, later) = rest.split_at(rest.len().min(FRAME_MAX).min(room));
            self.push(
                DATA,
                if later.is_empty() { flags } else { 0 },
                self.stream,
                part,
            );
            let sent = i64::try_from(part.len())?;
            (self.windows, rest) = (self.windows.map(|it| it - sent), later);
        }
        Ok(())
    }

    /// Sends what is pending, and handles one frame. Returns true if it ends the call.
    fn receive(&mut self) -> Result<bool> {
        self.socket
            .get_mut()
            .write_all(&std::mem::take(&mut self.output))?;
        let mut head = [0; 9];
        self.socket.read_exact(&mut head)?;
        let [a, b, c, kind, flags, stream @ ..] = head;
        let mut content = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        self.socket.read_exact(&mut content)?;
        let number = |bytes: &[u8]| bytes.try_into().map(|it| i64::from(u32::from_be_bytes(it)));
        let is_current = u32::from_be_bytes(stream) == self.stream;
        match kind {
            DATA => self.input.extend(content),
            HEADERS => return Ok(is_current && flags & END != 0),
            SETTINGS if flags == 0 => {
                if let Some(setting) = content.chunks(6).find(|it| it[..2] == [0, 4]) {
                    let window = number(&setting[2..])?;
                    self.windows[1] += window - std::mem::replace(&mut self.first_window, window);
                }
                self.push(SETTINGS, END, 0, &[]);
            }
            PING if flags == 0 => self.push(PING, END, 0, &content),
            WINDOW_UPDATE if stream == [0; 4] => self.windows[0] += number(&content)?,
            WINDOW_UPDATE if is_current => self.windows[1] += number(&content)?,
            RESET | GO_AWAY if is_current || kind == GO_AWAY => bail!("etcd has ended the call"),
            _ => {}
        }
        Ok(false)
    }

    /// Returns the next message of the call.
    fn response(&mut self) -> Result<Vec<u8>> {
        loop {
            if let Some(([_, length @ ..], rest)) = self.input.split_first_chunk::<5>()
                && let Some(message) = rest.get(..u32::from_be_bytes(*length) as usize)
            {
                let message = message.to_vec();
                self.input.drain(..5 + message.len());
                return Ok(message);
            }
            ensure!(!self.receive()?, "etcd has refused the call");
        }
    }

    fn call(&mut self, method: &str, request: &[u8]) -> Result<Vec<u8>> {
        self.begin(method, request, END)?;
        let response = self.response()?;
        while !self.receive()? {}
        Ok(response)
    }

    /// Reads from the member's own copy, as an agent does.
    fn range(&mut self, key: &str, end: &str, expected: usize) -> Result<usize> {
        let mut request = message([(1, key.as_bytes()), (2, end.as_bytes())]);
        prost::encoding::bool::encode(7, &true, &mut request);
        let response = self.call("KV/Range", &request)?;
        ensure!(count_fields(&response, 2)? == expected);
        Ok(response.len())
    }
}

impl Client for Etcd {
    fn get(&mut self, key: &str) -> Result<usize> {
        self.range(key, "", 1)
    }

    fn put(&mut self, entry: &Entry) -> Result<()> {
        self.call("KV/Put", &put_request(entry)).map(drop)
    }

    fn put_all(&mut self, entries: &[Entry]) -> Result<()> {
        let success = |it| message([(2, &message([(2, &put_request(it))]))]);
        let request = Vec::from_iter(entries.iter().flat_map(success));
        ensure!(count_fields(&self.call("KV/Txn", &request)?, 3)? == entries.len());
        Ok(())
    }

    fn list(&mut self, prefix: &str, expected: usize) -> Result<()> {
        self.range(prefix, &format!("{prefix}~"), expected)
            .map(drop)
    }

    fn watch(&mut self, key: &str) -> Result<()> {
        self.begin(
            "Watch/Watch",
            &message([(1, &message([(1, key.as_bytes())]))]),
            0,
        )?;
        self.response().map(drop)
    }

    fn await_change(&mut self, _: &str) -> Result<()> {
        ensure!(count_fields(&self.response()?, 11)? == 1);
        Ok(())
    }
}
