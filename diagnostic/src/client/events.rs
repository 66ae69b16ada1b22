//! Reads the server-sent events of a watch.

use bytes::{Bytes, BytesMut};
use hyper::body::Incoming;

use super::{Call, Client, ClientError, Connection};
use crate::http::Problem;

/// Maximum size of an event. An event has up to two values of at most 1 MiB each, in base64.
const EVENT_BYTES_MAX: usize = 4 << 20;

/// An open watch. Ends when dropped.
#[derive(derive_more::Debug)]
#[debug("Events {{ .. }}")]
pub struct Events {
    client: Client,
    body: Incoming,
    /// The start of an event whose end has not arrived.
    rest: BytesMut,
    _connection: Connection,
}

/// An event of a watch.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Event {
    /// Kind of the event, such as `create`.
    pub name: String,
    /// Data of the event as JSON text.
    pub data: String,
}

impl Client {
    /// Opens a watch.
    pub async fn watch(&self, call: &Call<Events>) -> Result<Events, ClientError> {
        let request = self.request(call.method.clone(), &call.target, "", Bytes::new())?;
        let mut connection = self.connection().await?;
        let response = self.read(connection.sender.send_request(request)).await?;
        let (head, mut body) = response.into_parts();
        if !head.status.is_success() {
            let problem = Problem::parse(head.status.as_u16(), &self.read_all(&mut body).await?);
            return Err(ClientError::Refused(problem.into()));
        }
        Ok(Events {
            client: self.clone(),
            body,
            rest: BytesMut::new(),
            _connection: connection,
        })
    }
}

impl Events {
    /// Waits for data, and returns the events that the data completes. The list is empty for a keep-alive. Returns
    /// `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<Vec<Event>>, ClientError> {
        let Some(data) = self.client.read_data(&mut self.body).await? else {
            return Ok(None);
        };
        self.rest.extend_from_slice(&data);
        let events = take_events(&mut self.rest);
        if self.rest.len() > EVENT_BYTES_MAX {
            let target = "the watch".to_owned();
            let reason = serde::de::Error::custom("an event has no end");
            return Err(ClientError::Unexpected { target, reason });
        }
        Ok(Some(events))
    }
}

/// Removes the complete events from a buffer. The parser is simple, because our server always ends lines with LF and
/// writes each field only once.
fn take_events(buffer: &mut BytesMut) -> Vec<Event> {
    let end = buffer.windows(2).rposition(|pair| pair == b"\n\n");
    let complete = buffer.split_to(end.map_or(0, |end| end + 2));
    let parse = |text: &str| {
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
        Some(Event {
            name: field("event: ")?.to_owned(),
            data: field("data: ")?.to_owned(),
        })
    };
    let text = String::from_utf8_lossy(&complete);
    text.split("\n\n").filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_the_same_wherever_the_stream_is_cut() {
        let stream = ":\n\nevent: create\nid: 1\ndata: \"é\"\n\n: keep-alive\n\nevent: synced\ndata: {}\n\nevent: cut";
        for at in 0..stream.len() {
            let (first, second) = stream.as_bytes().split_at(at);
            let mut buffer = BytesMut::from(first);
            let mut events = take_events(&mut buffer);
            buffer.extend_from_slice(second);
            events.extend(take_events(&mut buffer));
            let events: Vec<_> = events.iter().map(|it| (&*it.name, &*it.data)).collect();
            assert_eq!(events, [("create", "\"é\""), ("synced", "{}")], "{at}");
            assert_eq!(buffer, "event: cut");
        }
    }
}
