//! Netlink socket of one network namespace, for batches of requests and for dumps.
//!
//! The kernel handles a request during the send call (`rtnetlink_rcv` in net/core/rtnetlink.c, `genl_rcv` in
//! net/netlink/genetlink.c), so the answer is available when the call returns. Only the last request of a batch asks
//! for an acknowledgement. Other requests are answered only if they fail; the sequence number identifies them.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkHeader,
    NetlinkMessage, NetlinkPayload, NetlinkSerializable,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::protocols::{NETLINK_GENERIC, NETLINK_NETFILTER, NETLINK_ROUTE};
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, recv, sockopt};

pub(crate) use super::attributes::{Attributes, attribute, find_attribute, push_attribute};
use crate::kernel::KernelError;

/// Size of one batch in bytes, enough for some three hundred rows. Larger batches do not reduce the cost per row.
const BATCH_BYTES: usize = 32 * 1_024;

/// Size of the receive buffer. Messages of the kernel have at most 32 KiB (`netlink_dump` in net/netlink/af_netlink.c).
const RECEIVE_BYTES: usize = 64 * 1_024;

/// Size of the socket buffers in bytes. They hold an error for every request of a batch.
const BUFFER_BYTES: usize = 4 * 1_024 * 1_024;

/// Largest batch, in bytes, that is sent with the default socket buffers. Such a batch has at most about 30 requests.
const SMALL_BYTES: usize = 1_024;

/// Timeout for answers, which are normally available at once.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// Highest number of attempts for a dump that is interrupted by changes.
const DUMPS_MAX: usize = 10;

/// Size of a message header (`struct nlmsghdr` in linux/netlink.h).
const HEADER: usize = 16;

/// Offset of the flags in a message header.
const FLAGS: usize = 6;

/// Bytes before the attributes of an answer: an error number and the header of the request (`struct nlmsgerr`).
const ERROR_HEADER: usize = 4 + HEADER;

/// Attribute of an answer with the error text (`NLMSGERR_ATTR_MSG`).
const ERROR_TEXT: u16 = 1;

/// Set in the type of an attribute that contains others (`NLA_F_NESTED`).
pub(crate) const NESTED: u16 = 0x8000;

thread_local! {
    /// Receive buffer for the largest message. It is shared per thread, because a buffer in each network's sockets
    /// would waste memory.
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; RECEIVE_BYTES]);
}

/// Netlink request.
#[derive(Debug)]
pub(crate) struct Request<M = RouteNetlinkMessage> {
    /// Payload.
    pub(crate) message: M,
    /// Flags such as `NLM_F_CREATE`.
    pub(crate) flags: u16,
    /// Errors that count as success because the wanted state already exists.
    pub(crate) ignored_errors: &'static [Errno],
}

impl<M> Request<M> {
    /// Returns a request for which every error counts.
    pub(crate) fn new(message: M, flags: u16) -> Self {
        Self {
            message,
            flags,
            ignored_errors: &[],
        }
    }

    /// Sets the errors that count as success.
    pub(crate) fn ignoring(mut self, errors: &'static [Errno]) -> Self {
        self.ignored_errors = errors;
        self
    }
}

/// A message that the caller has encoded: its type and its payload.
#[derive(Debug)]
pub(crate) struct Raw(pub(crate) u16, pub(crate) Vec<u8>);

impl NetlinkSerializable for Raw {
    fn message_type(&self) -> u16 {
        self.0
    }

    fn buffer_len(&self) -> usize {
        self.1.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer.copy_from_slice(&self.1);
    }
}

/// The numbers of errors whose text says all: any other cause, a taken port, a missing program and a hanging one.
const EXPLAINED: [i32; 4] = [
    0,
    Errno::ADDRINUSE.raw_os_error(),
    Errno::NOPKG.raw_os_error(),
    Errno::TIMEDOUT.raw_os_error(),
];

/// Error of a request to the kernel.
#[derive(Clone, Debug)]
pub(crate) struct RequestError {
    /// Error number of the kernel, or one of [`EXPLAINED`].
    pub(crate) errno: i32,
    /// Additional error text.
    text: Option<String>,
}

impl RequestError {
    /// Creates an error that did not come from the kernel.
    pub(crate) fn custom(text: &str) -> Self {
        Self {
            errno: 0,
            text: Some(text.to_owned()),
        }
    }

    /// Creates an error with one of the numbers in [`EXPLAINED`].
    pub(crate) fn explained(errno: Errno, text: &str) -> Self {
        Self {
            errno: errno.raw_os_error(),
            ..Self::custom(text)
        }
    }

    /// Returns true if the kernel reported this error number.
    pub(crate) fn is(&self, errno: Errno) -> bool {
        self.errno == errno.raw_os_error()
    }
}

impl From<io::Error> for RequestError {
    fn from(error: io::Error) -> Self {
        match (error.raw_os_error(), error.kind()) {
            (Some(errno), _) => Self { errno, text: None },
            (None, io::ErrorKind::TimedOut) => Self::explained(Errno::TIMEDOUT, &error.to_string()),
            (None, _) => Self::custom(&error.to_string()),
        }
    }
}

impl From<Errno> for RequestError {
    fn from(errno: Errno) -> Self {
        Self {
            errno: errno.raw_os_error(),
            text: None,
        }
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.text, self.errno) {
            (Some(text), errno) if EXPLAINED.contains(&errno) => f.write_str(text),
            (Some(text), errno) => write!(f, "{text} ({})", io::Error::from_raw_os_error(errno)),
            (None, errno) => write!(f, "{}", io::Error::from_raw_os_error(errno)),
        }
    }
}

/// Socket for requests. It stays in the namespace of the thread that opened it.
#[derive(Debug)]
pub(crate) struct Socket {
    inner: Arc<netlink_sys::Socket>,
    sequence: u32,
    send_buffer: Vec<u8>,
    is_enlarged: bool,
}

impl Socket {
    /// Opens a socket for links, addresses and rows in the namespace of the calling thread.
    pub(crate) fn open() -> io::Result<Self> {
        Self::open_for(NETLINK_ROUTE)
    }

    /// Opens a socket for generic netlink in the namespace of the calling thread.
    pub(crate) fn open_generic() -> io::Result<Self> {
        Self::open_for(NETLINK_GENERIC)
    }

    /// Opens a socket for netfilter in the namespace of the calling thread.
    pub(crate) fn open_netfilter() -> io::Result<Self> {
        Self::open_for(NETLINK_NETFILTER)
    }

    /// Opens a socket for a netlink protocol in the namespace of the calling thread.
    pub(crate) fn open_for(protocol: isize) -> io::Result<Self> {
        let inner = netlink_sys::Socket::new(protocol)?;
        inner.connect(&netlink_sys::SocketAddr::new(0, 0))?;
        // Answers contain the error text of the kernel and no copy of the request.
        inner.set_ext_ack(true)?;
        inner.set_cap_ack(true)?;
        // Turn strict checking on, because the kernel otherwise ignores the device filter of a dump.
        inner.set_netlink_get_strict_chk(true)?;
        set_socket_timeout(&inner, Timeout::Recv, Some(ANSWER_MAX))?;
        Ok(Self {
            inner: Arc::new(inner),
            sequence: 0,
            send_buffer: Vec::new(),
            is_enlarged: false,
        })
    }

    /// Lends the socket: returns a second handle to it. Returns `None` while the last borrower still has its handle.
    pub(crate) fn lend(&mut self) -> Option<Self> {
        Arc::get_mut(&mut self.inner)?;
        // Skip ahead in the sequence numbers, so that an unread answer of an earlier borrower matches no new request.
        self.sequence = self.sequence.wrapping_add(1 << 20);
        Some(Self {
            inner: Arc::clone(&self.inner),
            send_buffer: Vec::new(),
            ..*self
        })
    }

    /// Sends one request.
    pub(crate) fn request(&mut self, request: Request) -> Result<(), RequestError> {
        self.request_all([request])
    }

    /// Sends all requests, and returns the first error.
    pub(crate) fn request_all<M: NetlinkSerializable>(
        &mut self,
        requests: impl IntoIterator<Item = Request<M>>,
    ) -> Result<(), RequestError> {
        let mut first = None;
        self.batch(requests, |_, error| {
            first.get_or_insert(error);
        });
        first.map_or(Ok(()), Err)
    }

    /// Sends requests in order and calls `on_error` with the position of each one that fails. A failure does not stop
    /// the batch.
    pub(crate) fn batch<M: NetlinkSerializable>(
        &mut self,
        requests: impl IntoIterator<Item = Request<M>>,
        mut on_error: impl FnMut(usize, RequestError),
    ) {
        let mut requests = requests.into_iter();
        let mut done = 0;
        loop {
            self.send_buffer.clear();
            let first = self.sequence;
            let mut sent = Vec::new();
            let mut last = 0;
            while self.send_buffer.len() < BATCH_BYTES
                && let Some(request) = requests.next()
            {
                last = self.send_buffer.len();
                self.push_request(request.message, request.flags);
                sent.push(Some(request.ignored_errors));
            }
            if sent.is_empty() {
                return;
            }
            self.request_ack(last);
            let outcome = self.send().and_then(|()| {
                self.read_answers(first, &mut sent, |at, found| on_error(done + at, found))
            });
            if let Err(error) = outcome {
                // The outcome of unanswered requests is unknown; they count as failed.
                let unanswered = (0..).zip(&sent).filter(|(_, sent)| sent.is_some());
                for (at, _) in unanswered {
                    on_error(done + at, error.clone());
                }
            }
            done += sent.len();
        }
    }

    /// Sends requests, each with its flags, as one transaction between the messages `begin` and `end`.
    pub(crate) fn transact<M: NetlinkSerializable>(
        mut self,
        begin: M,
        requests: impl IntoIterator<Item = (M, u16)>,
        end: M,
    ) -> Result<(), RequestError> {
        self.send_buffer.clear();
        self.push_request(begin, 0);
        let mut last = 0;
        for (message, flags) in requests {
            last = self.send_buffer.len();
            self.push_request(message, flags);
        }
        self.request_ack(last);
        self.push_request(end, 0);
        self.send()?;
        // The first answer is an error or the acknowledgement.
        loop {
            let received = self.receive()?;
            let mut frames = Frames(&received);
            if let Some(answer) = frames.find(|frame| frame.kind == NLMSG_ERROR) {
                return parse_error(answer.payload).map_or(Ok(()), Err);
            }
        }
    }

    /// Reads a whole table. `parse` gets the type and the payload of each message; messages for which it returns `None`
    /// are skipped.
    pub(crate) fn dump<T>(
        &mut self,
        message: impl NetlinkSerializable,
        parse: impl Fn(u16, &[u8]) -> Option<T>,
    ) -> Result<Vec<T>, RequestError> {
        self.send_buffer.clear();
        self.push_request(message, NLM_F_DUMP);
        for _ in 0..DUMPS_MAX {
            let sequence = self.sequence.wrapping_sub(1);
            self.send()?;
            if let Some(rows) = self.read_dump(sequence, &parse)? {
                return Ok(rows);
            }
        }
        Err(RequestError::custom(
            "the table changes faster than it can be read",
        ))
    }

    /// Reads the start of a table, until `is_enough` returns true for the payload of a message. The socket is then
    /// closed, which makes the kernel drop the rest.
    pub(crate) fn dump_until(
        mut self,
        message: impl NetlinkSerializable,
        mut is_enough: impl FnMut(&[u8]) -> bool,
    ) -> Result<(), RequestError> {
        self.send_buffer.clear();
        self.push_request(message, NLM_F_DUMP);
        self.send()?;
        loop {
            let received = self.receive()?;
            for frame in Frames(&received) {
                if [NLMSG_DONE, NLMSG_ERROR].contains(&frame.kind) {
                    return parse_error(frame.payload).map_or(Ok(()), Err);
                } else if is_enough(frame.payload) {
                    return Ok(());
                }
            }
        }
    }

    /// Requests one object and returns the result of `parse`.
    pub(crate) fn get<T>(
        &mut self,
        message: impl NetlinkSerializable,
        parse: impl Fn(u16, &[u8]) -> Option<T>,
    ) -> Result<Option<T>, RequestError> {
        self.exchange(message, NLM_F_ACK, parse)
    }

    /// Same as [`Self::get`], for a link or a route. The kernel always answers these with one message, so no
    /// acknowledgement is requested.
    pub(crate) fn look_up<T>(
        &mut self,
        message: RouteNetlinkMessage,
        parse: impl Fn(u16, &[u8]) -> Option<T>,
    ) -> Result<Option<T>, RequestError> {
        self.exchange(message, 0, parse)
    }

    fn exchange<T>(
        &mut self,
        message: impl NetlinkSerializable,
        flags: u16,
        parse: impl Fn(u16, &[u8]) -> Option<T>,
    ) -> Result<Option<T>, RequestError> {
        self.send_buffer.clear();
        self.push_request(message, flags);
        let sequence = self.sequence.wrapping_sub(1);
        self.send()?;
        let mut found = None;
        loop {
            let received = self.receive()?;
            for frame in Frames(&received) {
                match frame.kind {
                    _ if frame.sequence != sequence => {}
                    NLMSG_ERROR => return parse_error(frame.payload).map_or(Ok(found), Err),
                    kind if flags & NLM_F_ACK == 0 => return Ok(parse(kind, frame.payload)),
                    kind => found = found.or(parse(kind, frame.payload)),
                }
            }
        }
    }

    /// Appends a request to the send buffer.
    fn push_request<M: NetlinkSerializable>(&mut self, message: M, flags: u16) {
        let mut header = NetlinkHeader::default();
        header.flags = flags | NLM_F_REQUEST;
        header.sequence_number = self.sequence;
        self.sequence = self.sequence.wrapping_add(1);
        let mut message = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(message));
        message.finalize();
        let start = self.send_buffer.len();
        // Messages are aligned to four bytes (NLMSG_ALIGN).
        let bytes = message.buffer_len().next_multiple_of(4);
        self.send_buffer.resize(start + bytes, 0);
        message.serialize(&mut self.send_buffer[start..]);
    }

    /// Sets `NLM_F_ACK` in the request at this offset.
    fn request_ack(&mut self, start: usize) {
        let flags = &mut self.send_buffer[start + FLAGS..start + FLAGS + 2];
        let set = u16::from_ne_bytes([flags[0], flags[1]]) | NLM_F_ACK;
        flags.copy_from_slice(&set.to_ne_bytes());
    }

    fn send(&mut self) -> Result<(), RequestError> {
        if !self.is_enlarged && self.send_buffer.len() > SMALL_BYTES {
            enlarge(&self.inner)?;
            self.is_enlarged = true;
        }
        // A datagram is sent as a whole or not at all.
        self.inner.send(&self.send_buffer, 0)?;
        Ok(())
    }

    fn receive(&self) -> Result<Vec<u8>, RequestError> {
        SCRATCH.with_borrow_mut(|scratch| {
            let received = receive_into(&self.inner, scratch)?;
            Ok(scratch[..received].to_vec())
        })
    }

    /// Reads answers up to the one for the last request. Sets the entries of answered requests to `None`.
    fn read_answers(
        &mut self,
        first: u32,
        sent: &mut [Option<&'static [Errno]>],
        mut on_error: impl FnMut(usize, RequestError),
    ) -> Result<(), RequestError> {
        let last = sent.len() - 1;
        loop {
            let received = self.receive()?;
            for frame in Frames(&received) {
                // An answer to an earlier batch gets a position outside of `sent`, and so is skipped.
                let at = usize::try_from(frame.sequence.wrapping_sub(first)).unwrap_or(usize::MAX);
                if frame.kind != NLMSG_ERROR {
                    continue;
                }
                let Some(ignored_errors) = sent.get_mut(at).and_then(Option::take) else {
                    continue;
                };
                if let Some(error) = parse_error(frame.payload)
                    && !ignored_errors.iter().any(|errno| error.is(*errno))
                {
                    on_error(at, error);
                }
                if at == last {
                    return Ok(());
                }
            }
        }
    }

    /// Reads a dump. Returns `None` if the table changed during the dump, because rows may then be missing or
    /// duplicated.
    fn read_dump<T>(
        &mut self,
        sequence: u32,
        parse: &impl Fn(u16, &[u8]) -> Option<T>,
    ) -> Result<Option<Vec<T>>, RequestError> {
        let mut rows = Vec::new();
        let mut is_whole = true;
        loop {
            let received = self.receive()?;
            for frame in Frames(&received) {
                if frame.sequence != sequence {
                    continue;
                }
                is_whole &= frame.flags & NLM_F_DUMP_INTR == 0;
                match frame.kind {
                    NLMSG_DONE | NLMSG_ERROR => {
                        let outcome = parse_error(frame.payload).map_or(Ok(()), Err);
                        return outcome.map(|()| is_whole.then_some(rows));
                    }
                    kind => rows.extend(parse(kind, frame.payload)),
                }
            }
        }
    }
}

/// Receives one datagram, which may contain several messages, and returns its length.
pub(crate) fn receive_into(
    socket: &netlink_sys::Socket,
    buffer: &mut [u8],
) -> Result<usize, RequestError> {
    loop {
        match recv(socket, &mut buffer[..], RecvFlags::TRUNC) {
            Ok((_, bytes)) if bytes > buffer.len() => {
                return Err(RequestError::custom("message exceeds the receive buffer"));
            }
            Ok((_, bytes)) => return Ok(bytes),
            Err(Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Enlarges the buffers of a socket, beyond the system's limit if the process has the capability.
pub(crate) fn enlarge(socket: &netlink_sys::Socket) -> io::Result<()> {
    if sockopt::set_socket_recv_buffer_size_force(socket, BUFFER_BYTES).is_err() {
        sockopt::set_socket_recv_buffer_size(socket, BUFFER_BYTES)?;
    }
    if sockopt::set_socket_send_buffer_size_force(socket, BUFFER_BYTES).is_err() {
        sockopt::set_socket_send_buffer_size(socket, BUFFER_BYTES)?;
    }
    Ok(())
}

/// Parses the result in an answer or at the end of a dump; returns `None` on success.
pub(crate) fn parse_error(payload: &[u8]) -> Option<RequestError> {
    let code = payload.first_chunk().copied().map(i32::from_ne_bytes)?;
    if code == 0 {
        return None;
    }
    let attributes = payload.get(ERROR_HEADER..).unwrap_or_default();

    Some(RequestError {
        errno: code.saturating_neg(),
        text: find_attribute(attributes, ERROR_TEXT).and_then(parse_text),
    })
}

/// Parses a zero-terminated string.
pub(crate) fn parse_text(value: &[u8]) -> Option<String> {
    let text = value.strip_suffix(&[0]).unwrap_or(value);
    String::from_utf8(text.to_vec()).ok()
}

/// One netlink message.
#[derive(Debug)]
pub(crate) struct Frame<'a> {
    /// Message type.
    pub(crate) kind: u16,
    /// Message flags.
    flags: u16,
    /// Sequence number of the request.
    pub(crate) sequence: u32,
    /// Bytes after the header.
    pub(crate) payload: &'a [u8],
}

/// Iterator over the messages in a datagram. Stops at the first malformed one.
#[derive(Debug)]
pub(crate) struct Frames<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Frames<'a> {
    type Item = Frame<'a>;

    fn next(&mut self) -> Option<Frame<'a>> {
        let header: &[u8; HEADER] = self.0.first_chunk()?;
        let [a, b, c, d, e, f, g, h, i, j, k, l, ..] = *header;
        let length = usize::try_from(u32::from_ne_bytes([a, b, c, d])).ok()?;
        let payload = self.0.get(HEADER..length)?;
        self.0 = self.0.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Frame {
            kind: u16::from_ne_bytes([e, f]),
            flags: u16::from_ne_bytes([g, h]),
            sequence: u32::from_ne_bytes([i, j, k, l]),
            payload,
        })
    }
}

/// Returns the error of an operation for callers outside of `kernel`.
pub(crate) fn kernel_error(operation: String, error: RequestError) -> KernelError {
    let reason = match error.is(Errno::XFULL) {
        true => {
            "the bridge of the network has 1,023 ports, which is the limit of the kernel".to_owned()
        }
        false => error.to_string(),
    };
    KernelError::Refused {
        operation,
        reason,
        errno: error.errno,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_and_frames_stop_at_malformed_input() {
        let attributes = [5, 0, 3, 0x80, 7, 0, 0, 0, 6, 0, 4, 0, 1, 2];
        let read: Vec<_> = Attributes(&attributes).collect();
        assert_eq!(read, [(3, &[7][..]), (4, &[1, 2][..])]);
        for bad in [&[3, 0, 0, 0][..], &[9, 0, 0, 0, 0], &[4, 0, 0], &[]] {
            assert_eq!(Attributes(bad).count(), 0, "{bad:?}");
        }
        let mut frames = vec![20, 0, 0, 0, 2, 0, 1, 0, 9, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4];
        frames.extend_from_slice(&[99, 0, 0, 0, 2, 0, 1, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
        let read: Vec<_> = Frames(&frames).collect();
        assert_eq!(read.len(), 1);
        assert_eq!((read[0].kind, read[0].flags, read[0].sequence), (2, 1, 9));
        assert_eq!(read[0].payload, [1, 2, 3, 4]);
    }

    #[test]
    fn error_contains_the_text_of_the_kernel() {
        let mut payload = (-17_i32).to_ne_bytes().to_vec();
        payload.extend([0; HEADER]);
        assert!(parse_error(&payload).unwrap().is(Errno::EXIST));
        payload.extend([8, 0, 1, 0, b'n', b'o', b'!', 0]);
        let text = parse_error(&payload).unwrap().to_string();
        assert!(text.starts_with("no! (File exists"), "{text}");
        assert!(parse_error(&[0; 20]).is_none());
    }
}
