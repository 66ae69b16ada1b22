//! Small blocking HTTP/1.1 client that sends exact bytes and has a timeout for every wait.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use diagnostic::{Call, UNRESERVED};
use percent_encoding::utf8_percent_encode;
use serde::de::DeserializeOwned;

/// Timeout of one read or write.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// A persistent connection to one server.
#[derive(Debug)]
pub struct Connection {
    addr: SocketAddr,
    stream: BufReader<TcpStream>,
}

/// An HTTP response.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Reply {
    /// Status code.
    pub status: u16,
    /// Header lines as received, without the status line.
    pub headers: Vec<String>,
    /// Body as text.
    pub body: String,
}

impl Connection {
    /// Connects to a server.
    pub fn open(addr: SocketAddr) -> Result<Self> {
        Self::open_within(addr, SILENCE_MAX)
    }

    /// Connects to a server, with another timeout for reads and writes.
    pub fn open_within(addr: SocketAddr, silence_max: Duration) -> Result<Self> {
        let stream = TcpStream::connect_timeout(&addr, silence_max)
            .with_context(|| format!("connect to {addr}"))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(silence_max))?;
        stream.set_write_timeout(Some(silence_max))?;
        let stream = BufReader::new(stream);
        Ok(Self { addr, stream })
    }

    /// Sends a GET request and returns the response.
    pub fn get(&mut self, target: &str) -> Result<Reply> {
        self.send("GET", target, "")
    }

    /// Sends a request to `/v1/` and returns its typed response.
    pub fn call<T: DeserializeOwned>(&mut self, call: &Call<T>) -> Result<T> {
        let body = std::str::from_utf8(call.body())?;
        let reply = self.send(call.method().as_str(), call.target(), body)?;
        let parsed = call.parse(reply.status, reply.body.as_bytes());
        parsed.with_context(|| format!("{} http://{}{}", call.method(), self.addr, call.target()))
    }

    /// Sends a request with a JSON body, or an empty one, and returns the response.
    pub fn send(&mut self, method: &str, target: &str, body: &str) -> Result<Reply> {
        let addr = self.addr;
        let sent = self.request(method, target, body);
        let read = sent.and_then(|()| self.response());
        read.with_context(|| format!("{method} http://{addr}{target}"))
    }

    /// Sends a request like [`Connection::send`], and returns the response without its body.
    pub fn open_stream(&mut self, method: &str, target: &str, body: &str) -> Result<Reply> {
        self.request(method, target, body)?;
        self.head()
    }

    /// Sends a request like [`Connection::send`], and does not wait.
    pub fn request(&mut self, method: &str, target: &str, body: &str) -> Result<()> {
        let (addr, length) = (self.addr, body.len());
        let about_body = match method {
            "GET" => String::new(),
            _ => format!("Content-Type: application/json\r\nContent-Length: {length}\r\n"),
        };
        let request =
            format!("{method} {target} HTTP/1.1\r\nHost: {addr}\r\n{about_body}\r\n{body}");
        Ok(self.stream.get_mut().write_all(request.as_bytes())?)
    }

    /// Waits for the response to a request.
    pub fn response(&mut self) -> Result<Reply> {
        let mut reply = self.head()?;
        reply.body = String::from_utf8(self.body_of(&reply)?)?;
        Ok(reply)
    }

    fn head(&mut self) -> Result<Reply> {
        let status_line = self.line()?;
        let status = status_line
            .split(' ')
            .nth(1)
            .with_context(|| format!("no status in {status_line:?}"))?
            .parse()?;
        let mut headers = Vec::new();
        loop {
            match self.line()? {
                line if line.is_empty() => break,
                line => headers.push(line),
            }
        }
        Ok(Reply {
            status,
            headers,
            body: String::new(),
        })
    }

    /// Reads the chunks of an open stream until they contain a text, and returns them.
    pub fn chunks_until(&mut self, text: &str) -> Result<String> {
        let mut read = Vec::new();
        while !String::from_utf8_lossy(&read).contains(text) {
            ensure!(self.read_chunk(&mut read)? > 0, "the stream has ended");
        }
        Ok(String::from_utf8(read)?)
    }

    fn body_of(&mut self, reply: &Reply) -> Result<Vec<u8>> {
        let is_chunked = |it: &String| it.eq_ignore_ascii_case("transfer-encoding: chunked");
        let mut body = Vec::new();
        if reply.headers.iter().any(is_chunked) {
            while self.read_chunk(&mut body)? > 0 {}
        } else if reply.status != 204 {
            // 204 has no body and no Content-Length (RFC 9110, section 8.6).
            body.resize(body_bytes(&reply.headers)?, 0);
            self.stream.read_exact(&mut body)?;
        }
        Ok(body)
    }

    /// Appends a chunk to a body, and returns its size. The last chunk is empty.
    fn read_chunk(&mut self, body: &mut Vec<u8>) -> Result<usize> {
        let (start, size) = (body.len(), usize::from_str_radix(&self.line()?, 16)?);
        body.resize(start + size, 0);
        self.stream.read_exact(&mut body[start..])?;
        // The empty line, which follows the trailers of the last chunk.
        while !self.line()?.is_empty() {}
        Ok(size)
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(
            self.stream.read_line(&mut line)? > 0,
            "the server closed the connection"
        );
        Ok(line.trim_end_matches(['\r', '\n']).to_owned())
    }
}

/// Sends one GET request over a new connection.
pub fn get(addr: SocketAddr, target: &str) -> Result<Reply> {
    Connection::open(addr)?.get(target)
}

/// Encodes text for a query parameter.
#[must_use]
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, UNRESERVED).to_string()
}

/// Returns the value of Content-Length.
fn body_bytes(headers: &[String]) -> Result<usize> {
    for header in headers {
        if let Some((name, value)) = header.split_once(':')
            && name.eq_ignore_ascii_case("content-length")
        {
            return Ok(value.trim().parse()?);
        }
    }
    bail!("no content-length in {headers:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_is_found_in_any_case() {
        let headers = ["Server: x".to_owned(), "content-Length: 12".to_owned()];
        assert_eq!(body_bytes(&headers).unwrap(), 12);
        assert!(body_bytes(&headers[..1]).is_err());
    }
}
