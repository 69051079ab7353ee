//! The replies of a Redis server. The first byte of an input says where the rest is split.

#![no_main]

#[rustfmt::skip]
#[path = "../../../distlock-runtime/src/builtin/redis/protocol/replies.rs"]
mod replies;

use redis::{Value, parse_redis_value};

use self::replies::{End, parse};

libfuzzer_sys::fuzz_target!(|data: &[u8]| distlock_fuzz::with_memory_limit(data, check));

fn check(data: &[u8]) {
    let Some((split, stream)) = data.split_first() else {
        return;
    };
    let (replies, rest) = frame(stream, [stream.len()]);
    assert_eq!(
        frame(stream, [stream.len().min((*split).into()), stream.len()]).0,
        replies,
        "in two parts"
    );
    assert_eq!(frame(stream, 0..=stream.len()).0, replies, "byte by byte");
    let has_length = rest.first().is_some_and(|kind| b"$=!*~>%|".contains(kind));
    assert!(
        has_length || !rest.contains(&b'\n'),
        "the reader waits behind a complete line"
    );

    for reply in replies {
        // The connection ends at the first error.
        let Ok(value) = parse(reply) else { return };
        // NaN equals nothing, so the texts are compared.
        assert_eq!(
            format!("{:?}", Some(&value)),
            format!("{:?}", parse_redis_value(reply).ok())
        );
        if let Some(written) = encode(&value) {
            assert_eq!(frame(&written, [written.len()]).0, [&written]);
            assert_eq!(parse(&written).ok(), Some(value));
        }
    }
}

/// Returns the complete replies and the rest. After each read, `stream` has arrived up to the next
/// of `ends`.
fn frame(stream: &[u8], ends: impl IntoIterator<Item = usize>) -> (Vec<&[u8]>, &[u8]) {
    let mut finder = End::NEW;
    let mut replies = Vec::new();
    let mut start = 0;
    for end in ends {
        while let Some(length) = finder.find(&stream[start..end]) {
            replies.push(&stream[start..end][..length]);
            start += length;
        }
    }
    (replies, &stream[start..])
}

/// Writes the kinds of values that the scripts return.
fn encode(value: &Value) -> Option<Vec<u8>> {
    let (head, body) = match value {
        Value::Nil => ("_".to_owned(), Vec::new()),
        Value::Okay => ("+OK".to_owned(), Vec::new()),
        Value::Int(number) => (format!(":{number}"), Vec::new()),
        Value::BulkString(bytes) => (
            format!("${}", bytes.len()),
            [bytes.as_slice(), b"\r\n"].concat(),
        ),
        Value::Array(values) => (
            format!("*{}", values.len()),
            values
                .iter()
                .map(encode)
                .collect::<Option<Vec<_>>>()?
                .concat(),
        ),
        _ => return None,
    };
    Some([head.as_bytes(), b"\r\n", &body].concat())
}
