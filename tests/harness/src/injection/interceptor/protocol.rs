//! Splits a client's data into requests, and names them.
//!
//! A name has to be the same in every run, so it contains no token, time or value. Messages that
//! only set up a connection or keep it alive aren't treated as requests.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The name of every request on a TLS connection.
pub(super) const ENCRYPTED: &str = "encrypted request";

/// The longest TLS record that is taken for one of HTTP/2's control frames, such as a ping.
const MAX_CONTROL_RECORD_BYTES: usize = 48;

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const REDIS_HOUSEKEEPING: &[&str] = &[
    "HELLO",
    "CLIENT",
    "PING",
    "INFO",
    "CONFIG",
    "CLUSTER",
    "ROLE",
    "COMMAND",
    "SUBSCRIBE",
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Redis,
    Postgres,
    Mysql,
    Grpc,
    ZooKeeper,
    Tls,
}

impl Protocol {
    pub(super) fn of(url: &str) -> Protocol {
        match url.split_once("://").unwrap().0 {
            "redis" | "redis-cluster" | "redlock" => Protocol::Redis,
            "postgres" | "postgresql" => Protocol::Postgres,
            "mysql" => Protocol::Mysql,
            "etcd" => Protocol::Grpc,
            "zookeeper" => Protocol::ZooKeeper,
            "kubernetes" => Protocol::Tls,
            other => panic!("the interceptor doesn't know the protocol of `{other}`"),
        }
    }
}

/// Decodes the data that a client sends on one connection.
pub(super) struct Decoder {
    protocol: Protocol,
    /// The beginning of a message whose end hasn't arrived yet.
    pending: Vec<u8>,
    /// The request name for each of PostgreSQL's prepared statements.
    statements: HashMap<String, Option<String>>,
}

impl Decoder {
    pub(super) fn new(protocol: Protocol) -> Decoder {
        Decoder {
            protocol,
            pending: Vec::new(),
            statements: HashMap::new(),
        }
    }

    /// Returns the names of the requests that end in `data`.
    pub(super) fn requests(&mut self, data: &[u8]) -> Vec<String> {
        self.pending.extend(data);

        let mut names = Vec::new();
        loop {
            // The SQL clients switch to TLS if their server offers it.
            if self.pending.starts_with(&[0x16, 0x03]) {
                self.protocol = Protocol::Tls;
            }

            let length = self.protocol.length(&self.pending);
            let Some(length) = length.filter(|length| *length <= self.pending.len()) else {
                break;
            };
            let message: Vec<u8> = self.pending.drain(..length).collect();
            names.extend(self.name(&message));
        }

        // A fault applies to all of `data`, so similar requests in it count as one.
        names.dedup();
        names
    }

    /// Returns whether `data` from the server shows that it has finished a request.
    pub(super) fn ends_reply(&self, mut data: &[u8]) -> bool {
        if matches!(
            self.protocol,
            Protocol::Redis | Protocol::Postgres | Protocol::ZooKeeper
        ) {
            return true;
        }

        let mut messages = Vec::new();
        while let Some(length) = self.protocol.length(data)
            && let Some((message, rest)) = data.split_at_checked(length)
        {
            messages.push(message);
            data = rest;
        }

        match self.protocol {
            Protocol::Grpc => messages.iter().any(|frame| frame[3] <= 1),
            Protocol::Tls => messages.iter().any(|record| has_content(record)),
            // MySQL replies to each statement of a batch, and sets a flag if more will follow.
            _ => messages.last().is_none_or(|packet| {
                packet.get(4) == Some(&0xff) || packet.get(7).is_none_or(|flags| flags & 8 == 0)
            }),
        }
    }

    fn name(&mut self, message: &[u8]) -> Option<String> {
        match self.protocol {
            Protocol::Redis => redis_name(&redis_command(message)?.0),
            Protocol::Postgres => self.postgres_name(message),
            Protocol::Mysql => match message[3..] {
                [0, 0x03, ..] => sql_name(&message[5..]),
                [0, 0x17, ..] => Some("prepared statement".to_owned()),
                _ => None,
            },
            // Only a data frame completes a call. Its header and gRPC's take 14 bytes. The number
            // of the first field tells some calls apart, and the keys tell the others apart.
            Protocol::Grpc if message[3] == 0 => {
                Some(format!("call with field {}", message.get(14)? >> 3))
            }
            Protocol::Grpc => None,
            Protocol::ZooKeeper => zookeeper_name(message),
            Protocol::Tls => has_content(message).then(|| ENCRYPTED.to_owned()),
        }
    }

    fn postgres_name(&mut self, message: &[u8]) -> Option<String> {
        let mut strings = message.get(5..)?.split(|byte| *byte == 0);
        let (first, second) = (strings.next()?, strings.next()?);
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();

        match message[0] {
            b'Q' => sql_name(first),
            b'B' => self.statements.get(&text(second))?.clone(),
            b'P' => {
                let name = sql_name(second).map(|name| format!("{name} {}", digest(second)));
                self.statements.insert(text(first), name);
                None
            }
            _ => None,
        }
    }
}

impl Protocol {
    /// Returns the length of the first message in `data`, if enough of it has arrived to tell.
    fn length(self, data: &[u8]) -> Option<usize> {
        match self {
            Protocol::Redis => Some(redis_command(data)?.1),
            // Only the messages that open a connection have no type.
            Protocol::Postgres if *data.first()? == 0 => Some(big_endian(data.get(..4)?)),
            Protocol::Postgres => Some(1 + big_endian(data.get(1..5)?)),
            Protocol::Mysql => Some(4 + big_endian(&[*data.get(2)?, data[1], data[0]])),
            Protocol::Grpc if data.starts_with(HTTP2_PREFACE) => Some(HTTP2_PREFACE.len()),
            Protocol::Grpc => Some(9 + big_endian(data.get(..3)?)),
            Protocol::ZooKeeper => Some(4 + big_endian(data.get(..4)?)),
            Protocol::Tls => Some(5 + big_endian(data.get(3..5)?)),
        }
    }
}

/// Keeps the PostgreSQL client from terminating the backend of a connection that it has abandoned.
/// That would discard the late request, but it doesn't always work, for example behind a pooler.
pub(super) fn spare_backends(mut data: Vec<u8>) -> Vec<u8> {
    const CALL: &[u8; 20] = b"pg_terminate_backend";
    if let Some(start) = data.windows(CALL.len()).position(|text| text == CALL) {
        data[start..start + CALL.len()].copy_from_slice(b"0 < pg_catalog.abs  ");
    }
    data
}

/// Returns the arguments of the first command in `data`, and its length.
fn redis_command(data: &[u8]) -> Option<(Vec<&[u8]>, usize)> {
    let header = |start: usize| {
        let line = data.get(start + 1..)?;
        let length = line.windows(2).position(|end| end == b"\r\n")?;
        let number: usize = str::from_utf8(&line[..length]).ok()?.parse().ok()?;
        Some((number, start + length + 3))
    };

    let (count, mut end) = header(0)?;
    let mut arguments = Vec::new();
    for _ in 0..count {
        let (length, start) = header(end)?;
        arguments.push(data.get(start..start + length)?);
        end = start + length + 2;
    }
    Some((arguments, end))
}

fn redis_name(arguments: &[&[u8]]) -> Option<String> {
    let text = |index: usize| String::from_utf8_lossy(arguments[index]);
    let command = text(0).to_uppercase();
    match command.as_str() {
        // A script does different things depending on whether it also has a key for the result.
        "EVALSHA" => Some(format!("script {} of {} keys", &text(1)[..6], text(2))),
        "EVAL" => Some(format!("new script {}", digest(arguments[1]))),
        // These reads accompany the `SET` of an acquisition.
        "GETRANGE" | "PTTL" => None,
        _ => (!REDIS_HOUSEKEEPING.contains(&command.as_str())).then_some(command),
    }
}

/// Names a statement by the verbs, tables and functions that it uses. Returns `None` unless it uses
/// one of distlock's.
fn sql_name(sql: &[u8]) -> Option<String> {
    let sql = String::from_utf8_lossy(sql);
    let mut words = Vec::new();
    for word in sql.split(|it: char| !it.is_ascii_alphabetic() && it != '_') {
        let is_verb = ["INSERT", "UPDATE", "DELETE"].contains(&word);
        if (is_verb || word.starts_with("distlock_")) && !words.contains(&word) {
            words.push(word);
        }
    }
    sql.contains("distlock_").then(|| words.join(" "))
}

fn zookeeper_name(message: &[u8]) -> Option<String> {
    // Pings and logins have a negative ID. The message that opens a session has zero in its place.
    let id = big_endian(message.get(4..8)?);
    if id == 0 || message[4] >= 0x80 {
        return None;
    }

    match big_endian(message.get(8..12)?) {
        // A `sync` accompanies every read.
        9 => None,
        3 | 4 | 8 | 12 | 22 => Some("read".to_owned()),
        14 => Some(format!("multi of {}", big_endian(message.get(12..16)?))),
        operation => Some(format!("operation {operation}")),
    }
}

fn has_content(record: &[u8]) -> bool {
    record[0] == 0x17 && record.len() > MAX_CONTROL_RECORD_BYTES
}

fn big_endian(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |number, byte| number << 8 | usize::from(*byte))
}

/// Hashes a script or statement. Words with digits are left out, because one of them is the name of
/// the test's schema.
fn digest(source: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    for word in source.split(u8::is_ascii_whitespace) {
        if !word.iter().any(u8::is_ascii_digit) {
            word.hash(&mut hasher);
        }
    }
    format!("{:06x}", hasher.finish() >> 40)
}
